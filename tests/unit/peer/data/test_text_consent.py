"""Unshared rows pass through stages, and the hub login is used, only if the user has agreed."""

import asyncio
import contextlib
from dataclasses import replace
from types import SimpleNamespace

import pytest
from huggingface_hub import HfApi

from swarm.cli import evaluate
from swarm.config import DataConfig, PeerConfig
from swarm.config.consent import NeedsConsent
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.sources.hub import _check_files
from swarm.data.sources.shards import find_shards
from swarm.errors import ConfigError, NetworkError
from swarm.home.run_store import RunStore
from swarm.peer.data.text_consent import apply_consent, check_login_allowed, starter_text_needs, text_needs
from swarm.peer.options.option_checks import EXAMPLE_PEER
from swarm.train.memory import memory_modes
from swarm.train.memory.memory_planner import planner_of
from swarm.train.memory.mode_selector import MemoryModeSelector
from swarm.train.memory.planner import plan_holding
from swarm.train.memory.speed_forecast import MachineSpeed
from swarm.train.memory.text_needs import TextNeeds
from tests.hub_support import small_hub
from tests.unit.data.task_sets import write_jsonl
from tests.unit.pipeline.chains import Peer, World, finish
from tests.unit.pipeline.test_answer_checks import check_answers, play
from tests.unit.pipeline.toy import microbatches
from tests.unit.train.memory.test_offload_plans import ROOM
from tests.unit.train.memory.test_planner import CPU, GPTJ, holding, run_with, with_room
from tests.unit.train.memory.test_planner import without_offloading as without_offloading

UNSHARED = TextNeeds(is_own=True, is_unshared=True)
AGREED = replace(UNSHARED, has_consent=True)
PIPELINE = {"first": holding(0, 3), "second": holding(3, 6)}


@pytest.fixture(autouse=True)
def timed(monkeypatch):
    monkeypatch.setattr(MachineSpeed, "measure", lambda device, upload: MachineSpeed(1e11, upload))


def span(text, statuses=None, previous=(0, 0), **options):
    config = PeerConfig(**options)
    plan = plan_holding(
        run_with(), config, device=CPU, statuses=statuses or {}, peer_id="me", previous=previous, text=text
    )
    return plan.fragment_span


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("previous", [(0, 0), (0, 1)])
@pytest.mark.parametrize("limit", [{"max_fragments": 2}, {"fragments": "0:5"}, with_room(120)], ids=str)
def test_a_limit_is_no_consent(limit, previous):
    with pytest.raises(NeedsConsent, match="--text-through-stages"):
        span(UNSHARED, previous=previous, **limit)
    for text in AGREED, TextNeeds():
        first, end = span(text, previous=previous, **limit)
        assert first == 0 and end < 6


@pytest.mark.parametrize("previous", [(0, 0), (3, 6)])
def test_unshared_text_takes_a_slower_mode_with_the_whole_model(previous):
    assert span(TextNeeds(), PIPELINE, previous, max_upload=10**9, **ROOM) != (0, 6)
    assert span(TextNeeds(is_unshared=True), PIPELINE, previous, max_upload=10**9, **ROOM) == (0, 6)


@pytest.mark.slow
def test_slow_bfloat16_comes_before_a_stage_unless_the_user_has_agreed(without_offloading, monkeypatch):
    monkeypatch.setattr(memory_modes, "fast_half_dtype", lambda device: None)
    monkeypatch.setattr(memory_modes, "cpu_bf16_slowdown", lambda: 100.0)
    monkeypatch.setitem(GPTJ, "n_embd", 2048)
    planner = planner_of(run_with(), on_gpu=False, main_bytes=1, gpu_bytes=0)
    least = MemoryModeSelector(planner, PeerConfig(weights="bf16"), device=CPU).best((0, 6), "").memory_plan.main_bytes
    assert span(UNSHARED, max_memory=least) == (0, 6) != span(AGREED, max_memory=least)


def test_later_layers_need_no_consent():
    assert span(UNSHARED, fragments="2:4") == (2, 4)
    assert span(UNSHARED, {"first": holding(0, 3)}, max_fragments=3) == (3, 6)


@pytest.mark.slow
def test_own_peers_are_exempt_if_they_cover_the_model_without_others():
    text = replace(UNSHARED, own_peers=frozenset({"me", "mine"}))
    assert span(text, PIPELINE, max_fragments=3) == (0, 3)
    assert span(text, {**PIPELINE, "mine": holding(0, 3)}, max_fragments=3) == (3, 6)
    for limit in {"max_fragments": 2}, {"fragments": "0:3"}:
        with pytest.raises(NeedsConsent):
            span(text, PIPELINE, **limit)


def test_rows_reach_only_the_peers_on_their_route_even_in_checks_and_after_a_failure():
    async def scenario():
        world = World(3, seed=2)
        own = [Peer(world, "origin", 0, 2), Peer(world, "mine", 1, 2), Peer(world, "too", 2, 3)]
        friends = [Peer(world, f"friend{first}", first, 3, service_s=0.001) for first in (1, 2)]
        own[0].chain.own_route = [peer.id for peer in own]
        for peer in (*own, *friends):
            check_answers(peer)
        asyncio.get_running_loop().call_later(1.0, own[1].kill)
        await finish([own[0].origin(microbatches(30, seed=2))])
        await asyncio.sleep(5.0)
        receivers = {receiver for _, receiver, method, _ in world.messages if method == "microbatch"}
        assert len(own[0].losses) == 30 and own[2].id in receivers and receivers <= set(own[0].chain.own_route)

    play(scenario())


def test_consent_is_remembered_for_the_same_data_only(tmp_path):
    run, store = replace(run_with(), data=DataConfig(files=["a.txt"])), RunStore(tmp_path)

    def start(data, **options):
        store.data.write(data)
        files = FilesBelow(run, tmp_path)
        apply_consent(PeerConfig(use_hub_login=True, **options), store, files)
        return text_needs(run, store, files, "me").stays_home

    assert start("/a") and not start("/a", text_through_stages=True) and not start("/a") and start("/b")


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """Ada is logged in, and has a private data set."""
    with small_hub(tmp_path, monkeypatch) as hub:
        for name in "ada/diary", "all/news":
            write_jsonl(hub.add("datasets", name) / "train.jsonl", [{"text": f"A row of {name}"}])
        hub.add("models", "ada/model")
        hub.tokens |= {"ada/diary": "hf_ada", "ada/model": "hf_ada"}
        monkeypatch.setenv("HF_TOKEN", "hf_ada")
        yield hub


def enter(folder, name, **options):
    run, store = replace(run_with(), data=DataConfig(hub=name)), RunStore(folder)
    files = LocalFiles() if options.get("new_swarm") else FilesBelow(run, None)
    apply_consent(PeerConfig(**options), store, files)
    return run, store, text_needs(run, store, files, "me")


def rows_of(run):
    return [sample.text for shard in find_shards(run.named_sources()["data"]) for sample in shard.samples()]


def test_a_joiner_reads_a_private_data_set_only_after_allowing_it(hub, tmp_path):
    run, store, needs = enter(tmp_path, "ada/diary")
    assert needs.missing_option == "--use-hub-login" and HfApi().model_info("ada/model").sha
    with pytest.raises(NeedsConsent, match="--use-hub-login"):
        check_login_allowed(run, store)
    with pytest.raises(ConfigError):
        rows_of(run)
    for options in {"use_hub_login": True}, {}:
        run, store, needs = enter(tmp_path, "ada/diary", **options)
        check_login_allowed(run, store)
        assert rows_of(run) == ["A row of ada/diary"] and needs.stays_home


def test_a_live_swarm_gets_no_held_out_rows_of_a_private_data_set_unasked(hub, monkeypatch, capsys):
    live = SimpleNamespace(run=replace(run_with(), data=DataConfig(hub="ada/diary")))
    monkeypatch.setattr(evaluate, "open_model", lambda *_, **__: contextlib.nullcontext(live))
    monkeypatch.setattr(evaluate, "evaluate", lambda asked, options: rows_of(asked.run))
    line = ["--initial-peers", f"/ip4/127.0.0.1/tcp/1{EXAMPLE_PEER}", "--json"]
    assert evaluate.main([*line, "--use-hub-login"]) == 0 and "A row of" in capsys.readouterr().out
    assert evaluate.main(line) == 2 and "--use-hub-login" in capsys.readouterr().err


def test_a_public_data_set_needs_no_consent_and_is_asked_about_once(hub, tmp_path):
    hub.answers["all/news"] = (503, {})
    with pytest.raises(NetworkError):
        check_login_allowed(*enter(tmp_path, "all/news")[:2])
    hub.answers.clear()
    run, store, needs = enter(tmp_path, "all/news")
    assert needs == TextNeeds() and rows_of(run) == ["A row of all/news"]
    hub.answers["all/news"] = (503, {})
    check_login_allowed(run, store)


@pytest.mark.parametrize("name", ["hf://ada/model/rows.jsonl", "hf://datasets/../ada/model/rows.jsonl"])
def test_a_card_cannot_name_the_files_of_a_model_which_are_read_with_the_login(name):
    """Not every allowed version of `datasets` refuses that by itself."""
    with pytest.raises(ConfigError, match="names files"):
        _check_files("all/news", SimpleNamespace(config=SimpleNamespace(data_files={"train": [name]})))


@pytest.mark.parametrize(("name", "is_unshared"), [("ada/diary", True), ("all/news", False), ("./rows", True)])
def test_the_starter_uses_the_login_and_only_public_data_sets_are_exempt(hub, tmp_path, name, is_unshared):
    run, store, needs = enter(tmp_path, name, new_swarm=True)
    check_login_allowed(run, store)
    assert needs.stays_home == starter_text_needs(run, PeerConfig(), None).stays_home == is_unshared

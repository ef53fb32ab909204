"""Weights are found wherever a peer keeps them: its home, a run's folder, one checkpoint. Else an error that helps."""

import contextlib
import dataclasses
import json
from pathlib import Path

import pytest
import torch

from swarm.averaging.state.global_state import GlobalState
from swarm.errors import ConfigError, HomeError, JoinError, StateError
from swarm.events import Bus, Contributors, Warning
from swarm.export import run_export
from swarm.export.model_card import FILE
from swarm.home.control_socket import ControlSocket
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.inference import global_weights, swarm_download
from swarm.inference.global_weights import GlobalWeights, from_folder, from_home
from swarm.network.wire.keys import Keypair, friendly_name
from swarm.ui.journal import Journal
from tests.unit.inference.support import make_home, make_weights, moved
from tests.unit.store.support import add_spare, file_of


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory) -> GlobalWeights:
    return make_weights(tmp_path_factory.mktemp("run"))


@pytest.fixture(scope="module")
def home(found: GlobalWeights, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("home")
    make_home(folder, found)
    return folder


def digests(found: GlobalWeights) -> list[str]:
    return [state.digest for state in found.states]


@pytest.mark.parametrize("place", ["", "runs/{run}", "runs/{run}/checkpoints", "runs/{run}/checkpoints/000001"])
def test_each_folder_leads_to_the_same_weights(found: GlobalWeights, home: Path, place: str) -> None:
    folder = home / place.format(run=found.run.run_id)
    notes: list[str] = []
    again = from_folder(folder, say=notes.append)
    assert digests(again) == digests(found) and again.run == found.run
    assert all("the run is incomplete" in note for note in notes)
    assert again.tokens == 1234, "of the fragment that has fewest"


def test_the_newest_is_taken_and_an_older_one_can_be_named(found: GlobalWeights, tmp_path: Path) -> None:
    run_folder = make_home(tmp_path, found)
    later = GlobalWeights(found.run, found.held, [moved(state, tokens=9999) for state in found.states])
    make_home(tmp_path, later)
    assert from_folder(tmp_path, say=print).tokens == 9999
    assert from_folder(run_folder / "checkpoints" / "000001", say=print).tokens == 1234
    assert from_home(tmp_path, run_id=found.run.run_id, say=print).tokens == 9999


def test_a_running_peer_is_asked_for_its_newest_state(found, tmp_path):
    make_home(tmp_path, found)
    later = GlobalWeights(found.run, found.held, [moved(state, tokens=2345) for state in found.states])

    def answer(request):
        if request["command"] == "checkpoint":
            make_home(tmp_path, later)
        return {"run_id": found.run.run_id}

    notes = []
    with contextlib.closing(ControlSocket(tmp_path, answer)):
        assert from_folder(tmp_path, say=notes.append).tokens == 2345
    assert "Your peer is still running" in notes[0]


@pytest.mark.parametrize("which", ["auto", "newest"])
def test_an_older_checkpoint_is_not_passed_off_as_the_newest(found, tmp_path, which):
    older = make_home(tmp_path, found) / "checkpoints" / "000001"

    def answer(request):
        if request["command"] == "checkpoint":
            raise HomeError("a checkpoint was not written", why="no space left", do="free some disk space")
        return {"run_id": found.run.run_id}

    with contextlib.closing(ControlSocket(tmp_path, answer)):
        with pytest.raises(StateError, match="cannot save its newest weights") as refusal:
            from_folder(tmp_path, say=print, which=which)
        assert "no space left" in refusal.value.why and refusal.value.do.endswith(f"--home {older}")
        assert digests(from_folder(older, say=print, which=which)) == digests(found)


def test_weights_that_the_peer_cannot_save_are_fetched_from_it(found, tmp_path, monkeypatch):
    make_home(tmp_path, found)
    newer = dataclasses.replace(found, states=[moved(state, tokens=2345) for state in found.states])

    def answer(request):
        if request["command"] == "checkpoint":
            raise HomeError("a checkpoint was not written", why="no space left")
        return {"run_id": found.run.run_id}

    monkeypatch.setattr(Home, "join_maddrs", ["its address"])
    monkeypatch.setattr(global_weights, "from_swarm", lambda peers, **_: newer if "its address" in peers else None)
    with contextlib.closing(ControlSocket(tmp_path, answer)):
        assert from_folder(tmp_path, say=print).tokens == 2345


@pytest.mark.parametrize(("free", "place"), [(10**12, "home/cache/from-swarm"), (0, "drive/.swarm-download")])
def test_a_download_goes_beside_the_export_if_the_home_disk_is_full(tmp_path, monkeypatch, free, place):
    for name in "home", "drive":
        (tmp_path / name).mkdir()
    monkeypatch.setattr(swarm_download, "free_bytes", lambda folder: free)
    with swarm_download.keeping_downloads(tmp_path / "drive" / "model"):
        assert swarm_download._lasting_folder("run", 10**9, tmp_path / "home") == tmp_path / place / "run"


def test_loading_sets_the_model_to_the_states(found: GlobalWeights, home: Path) -> None:
    again = from_folder(home, say=print)
    parameters = dict(again.load().model.named_parameters())
    seen = set()
    for state in found.states:
        for name, values in again.held.layouts[state.fragment].views(state.weights):
            assert torch.equal(parameters[name], values.view_as(parameters[name]))
            seen.add(name)
    assert seen == parameters.keys()


def test_damaged_checkpoint_is_skipped_with_a_warning(found: GlobalWeights, tmp_path: Path) -> None:
    run_folder = make_home(tmp_path, found)
    make_home(tmp_path, dataclasses.replace(found, states=[moved(state, tokens=9999) for state in found.states]))
    newest = run_folder / "checkpoints" / "000002"
    file_of(newest, 1).write_bytes(b"rubbish")
    notes: list[str] = []
    assert digests(from_folder(tmp_path, say=notes.append)) == digests(found)
    assert "000002 is damaged" in notes[0]
    with pytest.raises(StateError, match="cannot be used") as caught:
        from_folder(newest, say=print)
    assert "safetensors" in caught.value.why


def test_a_part_of_a_model_is_not_enough(found: GlobalWeights, tmp_path: Path) -> None:
    make_home(tmp_path, found, fragments=1)
    with pytest.raises(StateError, match="not the whole model") as caught:
        from_folder(tmp_path, say=print)
    assert "1 of its 2 fragments" in caught.value.why and "--initial-peers" in caught.value.do


def test_an_undamaged_spare_copy_completes_a_checkpoint(found: GlobalWeights, tmp_path: Path) -> None:
    spare = add_spare(RunStore(make_home(tmp_path, found, fragments=1)), found.states[1])
    assert digests(from_folder(tmp_path, say=print)) == digests(found)
    spare.write_bytes(spare.read_bytes()[:-4] + b"flip")
    with pytest.raises(StateError, match="not the whole model"):
        from_folder(tmp_path, say=print)


@pytest.mark.parametrize(
    ("spare_version", "is_online", "tokens", "warns"),
    [(7, True, 1234, False), (7, False, 70, True), (23, True, 230, False)],
)
def test_an_outdated_spare_copy_is_replaced_or_reported(
    found, tmp_path, monkeypatch, spare_version, is_online, tokens, warns
):
    def from_swarm(*_, **__):
        if not is_online:
            raise JoinError("no peer answers")
        return found

    states = [
        GlobalState(state.fragment, version, 10 * version, state.weights, state.buffers)
        for state, version in zip(found.states, (24, spare_version), strict=True)
    ]
    add_spare(RunStore(make_home(tmp_path, dataclasses.replace(found, states=states), fragments=1)), states[1])
    monkeypatch.setattr(Home, "join_maddrs", ["an address"])
    monkeypatch.setattr(global_weights, "from_swarm", from_swarm)
    notes = []
    assert from_folder(tmp_path, say=notes.append).tokens == tokens
    assert any("70 tokens against 240" in note for note in notes) == warns
    if warns:
        with pytest.raises(StateError, match="some layers are outdated"):
            from_folder(tmp_path, say=print, which="auto")


def test_missing_checkpoint_is_explained(found: GlobalWeights, tmp_path: Path) -> None:
    run_folder = make_home(tmp_path, found)
    for file in (run_folder / "checkpoints" / "000001").iterdir():
        file.unlink()
    (run_folder / "checkpoints" / "000001").rmdir()
    with pytest.raises(StateError, match="no checkpoint"):
        from_folder(tmp_path, say=print)


def test_contributor_names_are_read_from_the_journal(found: GlobalWeights, tmp_path: Path) -> None:
    run_folder = make_home(tmp_path, found)
    assert from_folder(tmp_path, say=print).names == [], "there is no journal"
    journal = Journal(RunStore(run_folder), bus=Bus(print))
    for event in (Contributors(["Grace"]), Warning('"contributors" of old'), Contributors(["Ada", "Grace"])):
        journal(event)
    journal.close()
    with journal.path.open("a") as file:
        file.write('{"event": "contributors"}\n{"event": "contributors", "names": 3}\nhalf "contributors" a li')
    assert from_folder(tmp_path, say=print).names == ["Ada", "Grace"]
    assert from_folder(run_folder / "checkpoints" / "000001", say=print).names == ["Ada", "Grace"]


def test_credit_and_names_of_contributors_come_with_a_checkpoint(found: GlobalWeights, tmp_path: Path) -> None:
    ada, bob = (Keypair(bytes([i]) * 32).peer_id for i in range(1, 3))
    states = [dataclasses.replace(state, credit={ada: state.tokens - 100, bob: 100}) for state in found.states]
    run_folder = make_home(tmp_path, dataclasses.replace(found, states=states))
    (run_folder / "names.json").write_text(json.dumps({ada: "Ada"}))
    again = from_folder(tmp_path, say=print)
    assert [state.credit for state in again.states] == [state.credit for state in states]
    assert again.chosen_names == {ada: "Ada"}
    run_export.export_run(again, tmp_path / "model")
    card = (tmp_path / "model" / FILE).read_text()
    tokens = round(sum(state.tokens for state in states) / len(states)) - 100
    assert f"| `Ada` | {tokens:,} |" in card and f"| `{friendly_name(bob)}` | 100 |" in card


def test_folders_without_a_run_are_refused(tmp_path: Path) -> None:
    with pytest.raises(HomeError, match="no home folder"):
        from_folder(tmp_path / "nowhere", say=print)
    with pytest.raises(HomeError, match="there is no run"):
        from_folder(tmp_path, say=print)
    (tmp_path / "run.json").write_text("{}")
    with pytest.raises(ConfigError, match="missing key"):
        from_folder(tmp_path, say=print)


def test_an_incomplete_run_says_how_far_it_is(found: GlobalWeights, tmp_path: Path) -> None:
    total, notes = found.run.train.total_tokens, []
    for tokens in (total // 4, total):
        make_home(tmp_path, dataclasses.replace(found, states=[moved(state, tokens=tokens) for state in found.states]))
        assert from_folder(tmp_path, say=notes.append, which="auto").missing_tokens == total - tokens
    assert len(notes) == 1 and "25 % trained" in notes[0]

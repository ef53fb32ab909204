"""`swarm run` in a home folder whose peer is stopped, and has met nobody."""

import contextlib
import dataclasses
import io
import json
import shutil
import subprocess
import sys

import pytest
import torch

from swarm.averaging.state.control import NO_CONTROL, RunText
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.outer_step import learning_rate
from swarm.checkpoint.amendment_file import load_amendment, next_amendment, save_amendment
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.cli import group, remove
from swarm.cli.run import main
from swarm.config import (
    AccessConfig,
    AveragingConfig,
    DataConfig,
    ModelConfig,
    PhaseConfig,
    RunConfig,
    SourceConfig,
    TrainConfig,
)
from swarm.events import Progress
from swarm.export.model_card import ModelCardFacts, render_model_card
from swarm.groups.owned_group import OwnedGroup
from swarm.home.control_socket import ControlSocket
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.network.wire.keys import Keypair
from swarm.peer.invitations.access_file import load_access
from swarm.ui.journal import json_line
from tests.unit.store.support import write_into

ADA = Keypair(bytes(32)).peer_id
RUN = RunConfig(
    name="mine",
    model=ModelConfig(config={"model_type": "gptj"}),
    data=DataConfig(stdlib=True),
    fragments=1,
)


def make_home(path, **changes):
    with Home.open(path) as home:
        run = dataclasses.replace(RUN, **{"access": AccessConfig(Keypair(home.key_bytes()).peer_id), **changes})
        save_run(run, home)
        return run, home.run_folder(run.run_id)


def use_terminal(monkeypatch, answer, redirected=None):
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    for stream in {"stdin", "stdout", "stderr"} - {redirected}:
        monkeypatch.setattr(f"sys.{stream}.isatty", lambda: True)


def test_changes_add_up_and_are_listed_in_the_model_card(tmp_path, capsys):
    run, folder = make_home(tmp_path)
    control = NO_CONTROL
    for version, words in enumerate(("set --learning-rate 1e-4", "stop", "set --total-tokens 2M"), start=1):
        assert main([*words.split(), "--home", str(tmp_path)]) == 0
        load_amendment(RunStore(folder)).check(run)
        control = control.with_changes(load_amendment(RunStore(folder)).changes, version=version, tokens=1000 * version)
    train = control.changes.applied_to(run).train
    assert (train.learning_rate, train.total_tokens, control.changes.is_stopped) == (1e-4, 2_000_000, False)
    assert "when you start your peer" in capsys.readouterr().out
    card = render_model_card(ModelCardFacts(run, 1, 1, [], [], amendments=control.described_amendments()))
    assert "| 2 | 2,000 | stopped |\n| 3 | 3,000 | length 2,000,000 tokens, continued |" in card


def test_rollback_lists_the_kept_versions_and_names_one_by_its_digest(tmp_path, capsys):
    _, folder = make_home(tmp_path)
    command = ["rollback", "--home", str(tmp_path)]
    assert main(command) != 0 and "no version to return to" in capsys.readouterr().err
    states = [GlobalState(0, version, 1000 * version, torch.ones(256), ()) for version in (3, 7)]
    for state in states:
        write_into(folder / "checkpoints", Checkpoint([state]), num_fragments=1)
    assert main(command) == 0 and "7,000" in capsys.readouterr().out and load_amendment(RunStore(folder)) is None
    assert main([*command, "--to", "5"]) != 0 and "has 3, 7" in capsys.readouterr().err
    assert main([*command, "--to", "3"]) == 0 and load_amendment(RunStore(folder)).rollback_digests == [
        states[0].digest
    ]
    [kept] = folder.glob("left-histories/*")
    assert f"after 7,000 tokens is kept: swarm export FOLDER --home {kept}" in capsys.readouterr().out
    assert states[1].digest in (kept / "manifest.json").read_text()


def make_home_with_texts(path):
    """A run of 10,000 tokens on two texts, whose last checkpoint has 2,000."""
    with Home.open(path) as home:
        keypair = Keypair(home.key_bytes())
    run, folder = make_home(
        path,
        access=AccessConfig(keypair.peer_id, join="invite"),
        data=DataConfig(files=["notes"]),
        averaging=AveragingConfig(adaptive=True),
    )
    holders = {"owner": keypair.peer_id, "ada": ADA}
    texts = [RunText(holder=one, name=name, tokens=99, num_bytes=len(name), share=0.5) for name, one in holders.items()]
    save_amendment(RunStore(folder), next_amendment(keypair, run, None, total_tokens=10_000, texts=texts))
    state = GlobalState(0, 2, 2000, torch.ones(256), ())
    write_into(folder / "checkpoints", Checkpoint([state]), num_fragments=1)
    return run, folder


def test_a_removal_first_states_what_the_model_loses_and_keeps_that_model(tmp_path, capsys):
    _, folder = make_home_with_texts(tmp_path)
    assert remove.main([ADA, "--check", "--home", str(tmp_path)]) == 0
    assert "4,000" in capsys.readouterr().out
    assert not load_access(RunStore(folder)).notice and not list(folder.glob("left-histories/*"))
    assert remove.main([ADA, "--home", str(tmp_path)]) == 0
    [kept] = folder.glob("left-histories/*")
    cost = capsys.readouterr().out.partition("is removed")[0]
    assert "forget" in cost and str(kept) in cost and load_access(RunStore(folder)).notice
    assert remove.main([Keypair(bytes([1] * 32)).peer_id, "--home", str(tmp_path)]) == 0
    assert "forget" not in capsys.readouterr().out


def test_the_cost_follows_the_running_peer_even_if_it_could_not_write_its_progress(tmp_path, capsys):
    run, _ = make_home_with_texts(tmp_path)
    OwnedGroup(tmp_path).invite(Keypair(Home.open(tmp_path, exclusive=False).key_bytes()), until=2**32 - 1, uses=1)
    status = {"run_id": run.run_id, "progress": {"swarm_tokens": 7000}, "texts": [{"id": ADA}]}
    with Home.open(tmp_path), contextlib.closing(ControlSocket(tmp_path, lambda request: status)):
        assert main(["without", "ada", "--check", "--home", str(tmp_path), "--run-id", run.run_id]) == 0
        assert "1,500" in capsys.readouterr().out
        assert group.main(["remove", ADA, "--home", str(tmp_path)]) == 0
        assert "1,500" in capsys.readouterr().out.partition("is removed")[0]


def test_a_command_names_the_friends_who_may_be_further(tmp_path, capsys):
    _, folder = make_home(tmp_path)
    (folder / "names.json").write_text(json.dumps({Keypair(bytes(32)).peer_id: "ada"}))
    assert main(["stop", "--home", str(tmp_path)]) == 0
    assert "ada did not answer, and may be further" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"access": None}, "no owner"),
        ({"access": AccessConfig(Keypair(bytes(32)).peer_id)}, "its owner is"),
    ],
)
def test_only_the_owner_may_change_a_run(tmp_path, capsys, changes, why):
    _, folder = make_home(tmp_path, **changes)
    assert main(["stop", "--home", str(tmp_path)]) != 0
    assert why in capsys.readouterr().err and load_amendment(RunStore(folder)) is None


@pytest.mark.parametrize(
    "words",
    [
        "set",
        "set --learning-rate nan",
        "set --total-tokens 0",
        "stop --total-tokens 5",
        "set --to 3 --total-tokens 5",
        "rollback --learning-rate 1e-3",
        "add-text",
        "stop more.txt",
        "set --lr 1e-3 --decay",
        "add-text more.txt --to 3",
    ],
)
def test_bad_options_are_refused(tmp_path, words):
    with pytest.raises(SystemExit, match="2"):
        main([*words.split(), "--home", str(tmp_path)])


def make_trained_home(path, tokens=1_000_000, **train):
    settings = {"total_tokens": 20_000_000, "warmup_tokens": 1000, "final_learning_rate": 0.0, **train}
    run, folder = make_home(path, train=TrainConfig(**settings), averaging=AveragingConfig(tokens_per_round=8192))
    state = GlobalState(0, 2, tokens, torch.ones(256), ())
    write_into(folder / "checkpoints", Checkpoint([state]), num_fragments=1)
    return run, folder


@pytest.mark.parametrize(
    ("tokens", "words"),
    [(10**6, "set --total-tokens 50"), (0, "set --total-tokens 50"), (10**6, "rollback --to 2 --total-tokens 1M")],
)
@pytest.mark.parametrize(("answer", "redirected", "code"), [("", None, 2), ("y", None, 0), ("y", "stdout", 2)])
def test_a_length_that_ends_the_run_needs_the_yes_of_a_person(
    tmp_path, capsys, monkeypatch, tokens, words, answer, redirected, code
):
    _, folder = make_trained_home(tmp_path, tokens)
    use_terminal(monkeypatch, answer, redirected)
    assert main([*words.split(), "--home", str(tmp_path)]) == code
    assert "would end the run" in capsys.readouterr().err
    assert (load_amendment(RunStore(folder)) is None) == bool(code)


@pytest.mark.parametrize(
    ("words", "shown"),
    [
        ("set --total-tokens 2M", "50 %"),
        ("set --lr 1e-3", "rate 0.001"),
        ("stop", "stopped"),
        ("rollback --to 2", "back"),
    ],
)
def test_check_changes_nothing(tmp_path, capsys, words, shown):
    _, folder = make_trained_home(tmp_path)
    assert main([*words.split(), "--check", "--home", str(tmp_path)]) == 0
    assert shown in capsys.readouterr().out
    assert load_amendment(RunStore(folder)) is None and not list(folder.glob("left-histories/*"))


@pytest.mark.parametrize("redirected", ["stdin", "stdout", "stderr"])
def test_a_script_stops_at_once_and_can_decay_afterwards(tmp_path, capsys, monkeypatch, redirected):
    use_terminal(monkeypatch, "y", redirected)
    run, folder = make_trained_home(tmp_path)
    assert main(["stop", "--home", str(tmp_path)]) == 0
    assert load_amendment(RunStore(folder)).changes.is_stopped and "stop --decay" in capsys.readouterr().err
    assert main(["stop", "--decay", "--home", str(tmp_path)]) == 0
    changes = load_amendment(RunStore(folder)).changes
    assert changes.total_tokens == 1_100_000 and not changes.is_stopped
    rates = [learning_rate(changes.applied_to(run), tokens) for tokens in (1_000_000, 1_050_000, 1_100_000)]
    assert learning_rate(run, 1_000_000) >= rates[0] > rates[1] > rates[2] == 0


@pytest.mark.parametrize(
    ("answer", "options", "is_stopped"), [("y", [], False), ("", [], True), ("y", ["--no-decay"], True)]
)
def test_a_terminal_is_offered_the_decay(tmp_path, capsys, monkeypatch, answer, options, is_stopped):
    _, folder = make_trained_home(tmp_path)
    use_terminal(monkeypatch, answer)
    assert main(["stop", *options, "--home", str(tmp_path)]) == 0
    assert load_amendment(RunStore(folder)).changes.is_stopped == is_stopped


@pytest.mark.parametrize(
    ("settings", "why"),
    [({"tokens": 0}, "warming"), ({"tokens": 19_000_000}, "sooner"), ({"final_learning_rate": 1.0}, "constant")],
)
def test_a_useless_decay_is_refused_and_not_offered(tmp_path, capsys, settings, why):
    make_trained_home(tmp_path, **settings)
    assert main(["stop", "--decay", "--home", str(tmp_path)]) == 2 and why in capsys.readouterr().err
    assert main(["stop", "--home", str(tmp_path)]) == 0 and "decay" not in capsys.readouterr().err


@pytest.mark.parametrize(("words", "advice"), [("pause", "swarm pause"), ("extend 50M", "set --total-tokens N")])
def test_an_expected_action_leads_to_the_right_command(capsys, words, advice):
    with pytest.raises(SystemExit, match="2"):
        main(words.split())
    assert advice in capsys.readouterr().err


def test_decay_begins_after_the_uncommitted_work(tmp_path, monkeypatch):
    _, folder = make_trained_home(tmp_path)
    status = {"progress": {"swarm_tokens": 1_000_000, "trained_tokens": 2_000_000}}
    monkeypatch.setattr("swarm.cli.run.is_running", lambda home, run: True)
    monkeypatch.setattr("swarm.peer.run_survey.is_running", lambda home, run: True)
    monkeypatch.setattr("swarm.peer.run_survey.status_in_run", lambda home, run_id: status)
    assert main(["stop", "--decay", "--home", str(tmp_path)]) == 0
    assert load_amendment(RunStore(folder)).changes.total_tokens == 2_200_000


TEXT = SourceConfig(stdlib=True)


def make_recipe_home(path, first=TEXT, **changes):
    """It has trained a fifth of its first phase, whose source is `first`."""
    sources = {"pile": first, "p3": SourceConfig("p3", files=["tasks"])}
    phases = [PhaseConfig(7_500_000, "ul2r", {"pile": 1.0}), PhaseConfig(2_500_000, "prefix")]
    train = TrainConfig(total_tokens=10_000_000, plateau=0.75, final_learning_rate=0.0)
    run, folder = make_home(path, data=None, sources=sources, phases=phases, train=train, **changes)
    state = GlobalState(0, 3, 1_500_000, torch.ones(256), ())
    write_into(folder / "checkpoints", Checkpoint([state]), num_fragments=1)
    return run, RunStore(folder)


@pytest.mark.parametrize(
    ("words", "lengths"),
    [
        ("set --total-tokens 4M", [3_000_000, 1_000_000]),
        ("stop --decay", [1_500_000, 500_000]),
        ("set --total-tokens 20M", [7_500_000, 12_500_000]),
    ],
)
def test_phases_keep_their_shares_of_a_shorter_run(tmp_path, words, lengths):
    run, store = make_recipe_home(tmp_path)
    assert main([*words.split(), "--home", str(tmp_path)]) == 0
    assert load_amendment(store).changes.applied_to(run).phase_lengths() == lengths


@pytest.mark.parametrize("options", [[], ["--no-decay"]])
def test_a_stop_says_that_no_task_was_trained(tmp_path, capsys, options):
    make_recipe_home(tmp_path)
    assert main(["stop", *options, "--home", str(tmp_path)]) == 0
    assert "no task has been trained" in capsys.readouterr().err


def test_a_stop_does_not_deny_the_tasks_of_an_earlier_phase(tmp_path, capsys):
    make_recipe_home(tmp_path, SourceConfig("cot", files=["thoughts"]))
    assert main(["stop", "--home", str(tmp_path)]) == 0
    assert "not every source has been trained" in capsys.readouterr().err


def record_progress(folder, tokens):
    RunStore(folder).events.path.write_text(json_line(Progress(0, tokens, 1.0, 0.0, 1), time=1.0))


@pytest.mark.parametrize(("has_checkpoints", "recorded"), [(True, 1_000_000), (False, 1_200_000)])
def test_a_stop_records_what_the_result_must_have(tmp_path, has_checkpoints, recorded):
    """A killed peer has lost the rounds since its checkpoint, and must still be able to sign."""
    _, folder = make_trained_home(tmp_path)
    record_progress(folder, 1_200_000)
    if not has_checkpoints:
        shutil.rmtree(folder / "checkpoints")
    assert main(["stop", "--home", str(tmp_path)]) == 0
    assert RunStore(folder).stopped_tokens() == recorded


def test_a_stop_does_not_ask_for_the_tokens_that_a_rollback_discards(tmp_path):
    _, folder = make_trained_home(tmp_path)
    for words in ("rollback --to 2", "stop"):
        assert main([*words.split(), "--home", str(tmp_path)]) == 0
    assert RunStore(folder).stopped_tokens() == 0


def test_a_change_and_a_removal_need_no_torch():
    modules = "swarm.cli.support.run_length, swarm.private_data.removal_cost, swarm.groups.announcer"
    program = f"import sys, {modules}; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0

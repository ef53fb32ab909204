"""`swarm run` in a home folder whose peer is stopped, and has met nobody."""

import contextlib
import dataclasses
import json

import pytest
import torch

from swarm.averaging.state.control import NO_CONTROL, RunText
from swarm.averaging.state.global_state import GlobalState
from swarm.cli import group, remove
from swarm.cli.run import main
from swarm.config import SPOKEN_FORMATS, AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig
from swarm.host.control_socket import ControlSocket
from swarm.host.home import Home
from swarm.host.saved_run import save_run
from swarm.model.export.model_card import ModelCardFacts, render_model_card
from swarm.network.wire.keys import Keypair
from swarm.participant.access_file import load_access
from swarm.peer.group.owned_group import OwnedGroup
from swarm.train.storage.amendment_file import load_amendment, next_amendment, save_amendment
from swarm.train.storage.checkpoint import Checkpoint, write_checkpoint

ADA = Keypair(bytes(32)).peer_id
RUN = RunConfig(
    name="mine",
    model=ModelConfig(config={"model_type": "gptj"}),
    data=DataConfig(stdlib=True),
    fragments=1,
    format=SPOKEN_FORMATS[1],
)


def make_home(path, **changes):
    with Home.open(path) as home:
        run = dataclasses.replace(RUN, **{"access": AccessConfig(Keypair(home.key_bytes()).peer_id), **changes})
        save_run(run, home)
        return run, home.run_folder(run.run_id)


def test_changes_add_up_and_are_listed_in_the_model_card(tmp_path, capsys):
    run, folder = make_home(tmp_path)
    control = NO_CONTROL
    for version, words in enumerate(("set --learning-rate 1e-4", "stop", "set --total-tokens 2M"), start=1):
        assert main([*words.split(), "--home", str(tmp_path)]) == 0
        load_amendment(folder).check(run)
        control = control.with_changes(load_amendment(folder).changes, version=version, tokens=1000 * version)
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
        write_checkpoint(folder / "checkpoints", Checkpoint([state]), num_fragments=1)
    assert main(command) == 0 and "7,000" in capsys.readouterr().out and load_amendment(folder) is None
    assert main([*command, "--to", "5"]) != 0 and "has 3, 7" in capsys.readouterr().err
    assert main([*command, "--to", "3"]) == 0 and load_amendment(folder).rollback_digests == [states[0].digest]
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
    save_amendment(folder, next_amendment(keypair, run, None, total_tokens=10_000, texts=texts))
    state = GlobalState(0, 2, 2000, torch.ones(256), ())
    write_checkpoint(folder / "checkpoints", Checkpoint([state]), num_fragments=1)
    return run, folder


def test_a_removal_first_states_what_the_model_loses_and_keeps_that_model(tmp_path, capsys):
    _, folder = make_home_with_texts(tmp_path)
    assert remove.main([ADA, "--check", "--home", str(tmp_path)]) == 0
    assert "4,000" in capsys.readouterr().out
    assert not load_access(folder).notice and not list(folder.glob("left-histories/*"))
    assert remove.main([ADA, "--home", str(tmp_path)]) == 0
    [kept] = folder.glob("left-histories/*")
    cost = capsys.readouterr().out.partition("is removed")[0]
    assert "forget" in cost and str(kept) in cost and load_access(folder).notice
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
        ({"format": 2}, "need format 3"),
        ({"access": None}, "no owner"),
        ({"access": AccessConfig(Keypair(bytes(32)).peer_id)}, "its owner is"),
    ],
)
def test_only_the_owner_of_a_run_of_format_3_may(tmp_path, capsys, changes, why):
    _, folder = make_home(tmp_path, **changes)
    assert main(["stop", "--home", str(tmp_path)]) != 0
    assert why in capsys.readouterr().err and load_amendment(folder) is None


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
        "stop --check",
        "add-text more.txt --to 3",
    ],
)
def test_bad_options_are_refused(tmp_path, words):
    with pytest.raises(SystemExit, match="2"):
        main([*words.split(), "--home", str(tmp_path)])

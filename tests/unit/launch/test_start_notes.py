"""A start says who can join, and never drops earlier training without saying how to keep it."""

import os
import re
import shlex
import time
from dataclasses import replace

import pytest

from swarm.cli import export
from swarm.config import (
    AccessConfig,
    DataConfig,
    ModelConfig,
    PeerConfig,
    RunConfig,
    SourceConfig,
    TrainConfig,
    canonical_json,
)
from swarm.home.home import Home
from swarm.home.saved_run import save_run
from swarm.launch.start_notes import start_notes
from swarm.peer.options.peer_options import parse_peer_config
from tests.unit.store.support import write_weights

FIRST = RunConfig(name="notes", model=ModelConfig(source="ada/model"), data=DataConfig(files=["notes"]))
CHANGED = replace(FIRST, train=TrainConfig(learning_rate=1e-4))
ADVICE = "resume", "continue"
ONE_LINE = PeerConfig(new_swarm=True, model="ada/model", data="notes")


@pytest.fixture
def home(tmp_path):
    with Home.open(tmp_path / "my home") as opened:
        yield opened


def store(home, run, tokens):
    write_weights(save_run(run, home) / "checkpoints", run, tokens)


def warnings(home, run, config=ONE_LINE):
    """The warning, and the advice that follows it."""
    save_run(run, home)
    return [event.text for event in start_notes(config, run, home) if event.kind == "warning" or event.name in ADVICE]


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({}, "open: anyone who has the address can join (see --private)"),
        ({"access": AccessConfig()}, "open: anyone"),
        ({"access": AccessConfig(join="invite")}, "private: only people that you invite"),
    ],
)
def test_the_start_says_who_can_join(home, changes, said):
    [check] = start_notes(ONE_LINE, replace(FIRST, **changes), home)
    assert check.name == "access" and check.text.startswith(said)


def test_a_changed_run_says_what_is_not_used_and_gives_commands_that_parse(home):
    store(home, FIRST, 73_000)
    what, resume, go_on = warnings(home, CHANGED)
    assert [event.kind for event in start_notes(ONE_LINE, CHANGED, home)].count("warning") == 1
    assert f"does not use the 73k tokens that {FIRST.run_id} has trained" in what
    assert what.endswith("Changed: train.learning_rate 0.001 -> 0.0001")
    resumed = parse_peer_config(shlex.split(re.search("swarm peer (.*)`", resume)[1]), {})
    assert resumed == PeerConfig(run_id=FIRST.run_id, home=str(home.path))
    options = export.make_parser().parse_args(shlex.split(re.search("swarm export (.*)`", go_on)[1]))
    assert (options.run_id, options.home) == (FIRST.run_id, home.path) and go_on.endswith(
        f"./{options.out} as its model"
    )
    assert "set model.source to ./notes-" in warnings(home, CHANGED, PeerConfig(new_swarm=True, run="notes.yaml"))[2]


def test_members_of_a_group_need_no_new_invitation(home):
    store(home, FIRST, 73_000)
    assert "and friends need a new line" in warnings(home, CHANGED)[0]
    assert "friends outside your group need" in list(start_notes(ONE_LINE, CHANGED, home, has_group=True))[1].text


def test_changed_shared_text_and_a_changed_name_count_as_changes(home):
    shared = replace(FIRST, share_text=True, text_digest="a" * 64)
    store(home, shared, 1)
    assert warnings(home, replace(shared, text_digest="b" * 64))[0].endswith("Changed: the shared text")
    assert warnings(home, replace(shared, name="other"))[0].endswith("Changed: name notes -> other")


@pytest.mark.parametrize(("tokens", "num_warnings"), [(5, 3), (FIRST.train.total_tokens, 0)])
def test_a_run_on_other_files_warns_only_if_it_displaces_an_unfinished_run(home, tokens, num_warnings):
    store(home, FIRST, tokens)
    assert len(warnings(home, replace(FIRST, name="poems", data=DataConfig(files=["poems"])))) == num_warnings


def test_an_unfinished_run_of_another_model_and_text_gets_one_line(home):
    store(home, FIRST, 5)
    other = replace(FIRST, name="poems", data=DataConfig(files=["poems"]), model=ModelConfig(source="other/model"))
    _, note = start_notes(ONE_LINE, other, home)
    assert note.name == "new run" and f"--run-id {FIRST.run_id}" in note.text


def test_no_warning_appears_if_no_training_is_dropped(home, tmp_path):
    store(home, FIRST, 0)
    assert warnings(home, CHANGED) == [], "nothing was trained"
    store(home, FIRST, 5)
    assert warnings(home, FIRST) == [], "the same run"
    (tmp_path / "run.json").write_bytes(canonical_json(FIRST))
    assert warnings(home, CHANGED, replace(ONE_LINE, model=str(tmp_path))) == [], "it starts from the export"
    store(home, replace(FIRST, seed=1), 5)
    for age_s, num_warnings in ((60, 3), (-60, 0)):  # a run after the export is dropped; one before it was given up
        os.utime(tmp_path / "run.json", (time.time() - age_s,) * 2)
        assert len(warnings(home, CHANGED, replace(ONE_LINE, model=str(tmp_path)))) == num_warnings
    store(home, CHANGED, 5)
    assert warnings(home, CHANGED) == [], "it is resumed"


def test_only_unfinished_work_is_worth_a_warning(home):
    store(home, FIRST, FIRST.train.total_tokens)
    chats = replace(FIRST, data=None, sources={"chats": SourceConfig(files=["notes"], format="chat")})
    _, note = start_notes(ONE_LINE, chats, home)
    assert note.kind == "check" and note.text.endswith("is kept. Changed: how the data is read")

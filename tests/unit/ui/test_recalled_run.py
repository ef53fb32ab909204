"""A peer that is not in the swarm shows the run that its command means, and nothing of any other."""

import dataclasses
import shlex
import sys
from subprocess import run as run_program
from types import SimpleNamespace

import pytest

from swarm.checkpoint.scores.scorecard import ComparedScore, Scorecard
from swarm.checkpoint.scores.validation_record import ValidationRecord, write_validations
from swarm.cli import monitor
from swarm.config import PeerConfig
from swarm.events import FORGETTING_TOPIC, Activity, Complete, Left, MemberScore, Progress, Ready, Validation, Warning
from swarm.home.home import Home
from swarm.home.run_lookup import record_inputs
from swarm.home.saved_run import save_run
from swarm.launch.chosen_text import choose_data
from swarm.launch.run_files import add_run_file, options_of
from swarm.peer.join.run_folder import folder_stamp
from swarm.peer.options.meant_run import meant_run
from swarm.peer.options.peer_options import parse_peer_config
from swarm.peer.options.resume_command import resume_command
from swarm.ui.dashboard import Dashboard
from swarm.ui.journal import json_line
from swarm.ui.recalled_run import LastView, RecalledRun
from swarm.ui.scorecard_text import scorecard_lines
from tests.unit.cli.test_runs_command import FIRST, store

ENDING = Complete(["The run is complete."], {"export it": "swarm export first"})


@pytest.fixture
def home(tmp_path):
    with Home.open(tmp_path / "home") as opened:
        store(opened, FIRST, 400, ENDING)
        yield opened


def joined(home, *, is_complete=False):
    credit = {"me": 1}, {}
    parts = {"contributors": lambda: credit, "is_complete": lambda: is_complete}
    return SimpleNamespace(home=home, blocks=[(0, 2), (2, 6)], alive_statuses={}, **parts)


def recalled(home):
    dashboard = Dashboard()
    dashboard.recall(home, FIRST.run_id)
    return dashboard


def test_a_pause_keeps_the_warnings_the_layers_and_the_right_to_invite(home):
    before, warning = Dashboard(), "caf\udce9.txt is not UTF-8"
    before.watch(joined(home))
    for event in (Ready(FIRST.run_id, "me", ["/ip4"], "join"), Warning(warning), MemberScore("b", "bob", {}, "fine")):
        before(event)
    before.save_view()
    after = recalled(home)
    after(Activity("paused"))
    seen = after.document()
    for key in ("run_id", "peer_id", "can_invite", "warnings", "warned_at", "member_scores", "fragment_layers"):
        assert seen[key] == before.document()[key] and seen[key], key
    assert seen["maddrs"] == [], "it cannot be joined"
    after(Activity("starting"))
    assert after.document()["warnings"] == [], "the new start warns of what still holds"


def test_nothing_of_a_recalled_run_stays_in_another_one(home):
    home.run_store(FIRST.run_id).result.write('{"amendment": 0}')
    dashboard = recalled(home)
    dashboard.enter(home.run_store(FIRST.run_id))
    assert all(dashboard.document()[key] for key in ("progress", "validations", "stored_ending"))
    dashboard.enter(home.run_store("second-0123456789ab"))
    assert dashboard.document() == Dashboard().document() and dashboard.lines() == Dashboard().lines()


def test_a_run_is_shown_while_it_is_joined_but_commands_do_not_act_on_it_yet(home):
    dashboard = Dashboard()
    dashboard.enter(home.run_store(FIRST.run_id))
    assert (dashboard.document()["outlook"], dashboard.document()["run_id"]) == (["40 % done"], "")


def test_after_a_kill_the_page_has_the_checkpoint_and_says_what_is_lost(home):
    files = home.run_store(FIRST.run_id)
    reached = Progress(9, 540, 1.0, 1.0, 1, total_tokens=500)
    results = tuple(Validation(tokens, 1.0) for tokens in (0, 300, 500))
    write_validations(files, ValidationRecord("", *results, results))
    files.events.path.write_text(json_line(reached))
    dashboard = recalled(home)
    seen = dashboard.document()
    assert seen["outlook"] == ["40 % done"] and [one["swarm_tokens"] for one in seen["validations"]] == [0, 300]
    assert "ended at 540 tokens without saving" in seen["warnings"][0]
    dashboard(reached)
    assert dashboard.document()["warnings"] == []
    files.events.path.write_text(json_line(reached) + json_line(Left("told to stop")))
    assert recalled(home).document()["warnings"] == []


def test_the_warnings_of_a_result_are_counted_and_given_once():
    forgetting = "the model is forgetting: its loss has risen to {}"
    loss = ComparedScore(name="loss", after=6.25, rows=1)
    card = Scorecard(
        scores=[loss], general_loss=loss, warnings=["the answers have degenerated", forgetting.format(6.25)]
    )
    dashboard = Dashboard()
    dashboard(Warning(forgetting.format(5.19), FORGETTING_TOPIC))
    dashboard(Complete(["It is complete.", *scorecard_lines(card)], {}, card.model_dump()))
    seen = dashboard.document()
    assert (seen["warnings"], seen["remarks"]) == (card.warnings[::-1], "It is complete.")


def test_the_page_gives_no_advice_for_python():
    seen = Dashboard().document(Activity("failed", "nobody is there; add --alone, or alone=True in Python"))
    assert seen["doing"].endswith("add --alone")


@pytest.mark.parametrize("run_id", [None, FIRST.run_id])
def test_the_command_to_resume_names_this_run_and_its_options(home, tmp_path, monkeypatch, run_id):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my notes.txt").touch()
    kept = {"home": str(home.path), "listen": ["/ip4/127.0.0.1/tcp/0"], "page": "8597", "phone": True, "threads": 1}
    config = PeerConfig(new_swarm=True, model="some/model", data="my notes.txt", epochs=0.4, **kept)
    words = shlex.split(resume_command(config, home, run_id))
    repeated = dataclasses.replace(config, data=str(tmp_path / "my notes.txt"))
    expected = PeerConfig(run_id=run_id, **kept) if run_id else repeated
    assert parse_peer_config(words[words.index("peer") + 1 :], {}) == expected


def test_a_stored_result_is_shown_until_the_run_turns_out_to_go_on(home):
    assert recalled(home).document()["stored_ending"] is None, "the result is from before a change of the run"
    home.run_store(FIRST.run_id).result.write('{"amendment": 0}')
    dashboard = recalled(home)
    seen = dashboard.document(Activity("stopped"))
    assert (seen["doing"], seen["complete"], seen["stored_ending"]) == ("complete", None, ENDING.as_json())
    dashboard.watch(joined(home))
    assert dashboard.document()["stored_ending"] is None


@pytest.mark.parametrize("content", ["", "[]", '{"blocks": [1]}', '{"warned": [[1, {"text": 2}]]}', "[" * 5000])
def test_a_damaged_view_is_left_out(home, content):
    files = home.run_store(FIRST.run_id)
    files.last_view.write(content)
    found = RecalledRun.read(files)
    assert found.view == LastView() and found.progress.swarm_tokens == 400


def test_the_public_page_of_a_stopped_run_has_its_contributors_and_layers(home, tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.store.state_file.StoredState.credit", {"id-0": 300, "id-1": 100})
    files = home.run_store(FIRST.run_id)
    files.names.write('{"id-0": "ada", "id-1": "bob"}')
    LastView(blocks=[(index, index + 1) for index in range(FIRST.fragments)]).write(files)
    monitor._write_stored_page(tmp_path / "index.html", FIRST, home.path)
    page = (tmp_path / "index.html").read_text()
    assert all(part in page for part in ("<td>ada</td>", "75.0 %", f"layers 1-{FIRST.fragments}", "No peer is online"))


def test_a_repeated_command_means_its_own_run(home, tmp_path):
    (text := tmp_path / "notes.txt").write_text("some text")
    (model := tmp_path / "model").mkdir()
    config = PeerConfig(home=str(home.path), new_swarm=True, model=str(model), data=str(text))
    assert meant_run(config, home) is None
    chosen, content = choose_data(config), f"model: {{source: {model}}}\ndata: {{files: [{text}]}}\nname: mine\n"
    file = add_run_file(home.path, chosen.name, lambda path: content, options_of(config, chosen), chosen).path
    run = dataclasses.replace(FIRST, name="mine")
    save_run(run, home)
    record_inputs(file, files := home.run_store(run.run_id))
    files.base_stamp.write(folder_stamp(str(model)))
    save_run(FIRST, home)  # the last run is another one

    def meant(**changes):
        found = meant_run(dataclasses.replace(config, **changes), home)
        return found and found.run_id

    assert meant() == meant(new_data=True) == meant(model=None, data=None, run=str(file)) == run.run_id
    assert meant(new_swarm=False, initial_peers=["/ip4/127.0.0.1/tcp/1"], run_id=run.run_id) == run.run_id
    assert meant(epochs=0.3) is meant(data=str(tmp_path / "missing")) is None
    text.write_text("some other text")
    assert meant(new_data=True) is None and meant() == run.run_id
    (model / "model.safetensors").touch()
    assert meant() is None, "other weights begin another run"


@pytest.mark.nightly
def test_a_paused_peer_finds_and_reads_its_run_without_torch(home):
    program = """
import sys
from swarm.features import run_callbacks
from swarm.peer import process, views
run_callbacks()
home = views.Home.open(sys.argv[1], exclusive=False)
views.Dashboard().recall(home, views.meant_run(process.PeerConfig(), home).run_id)
sys.exit("torch" in sys.modules)
"""
    assert run_program([sys.executable, "-c", program, home.path]).returncode == 0

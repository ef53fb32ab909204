"""`swarm runs`, and `swarm status` without a running peer, on home folders."""

import contextlib
import dataclasses
import io
import json
from pathlib import Path

import pytest

from swarm.checkpoint.amendment_file import next_amendment, save_amendment
from swarm.checkpoint.scores.validation_record import ValidationRecord, write_validations
from swarm.cli import runs, status
from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig, TrainConfig
from swarm.events import Activity, Bus, Complete, Progress, Validation
from swarm.home.control_socket import ControlSocket
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.inference.model_target import model_folder
from swarm.network.wire.keys import Keypair
from swarm.ui.journal import Journal
from tests.unit.store.support import write_weights

FIRST = RunConfig(
    "notes",
    ModelConfig(source="some/model", lora=LoraConfig()),
    DataConfig(files=["notes"]),
    train=TrainConfig(total_tokens=1000),
)
SECOND = dataclasses.replace(FIRST, model=ModelConfig(source="some/model", lora=LoraConfig(rank=4)))
ENDING = Complete(["The run is complete."], {"export it": "swarm export notes-model"})


def store(home, run, tokens, *events):
    folder = save_run(run, home)
    write_weights(folder / "checkpoints", run, tokens)
    (folder / "checkpoints/000001/weights").write_bytes(bytes(2_000_000))
    first, newest = Validation(0, 5.0, 1, 20), Validation(tokens, 0.5, 18, 20)
    write_validations(RunStore(folder), ValidationRecord("", first, newest, newest, (first, newest)))
    with contextlib.closing(Journal(RunStore(folder), bus=Bus(print))) as journal:
        for event in (Progress(1, tokens, 1.0, 9.0, 2, trained_tokens=tokens + 100, total_tokens=1000), *events):
            journal(event)


@pytest.fixture
def say(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    with Home.open(tmp_path) as home:
        store(home, FIRST, 1000, ENDING)
        store(home, SECOND, 400, ENDING, Activity("training"))

    def command(module, *words, code=0):
        assert module.main([*words, "--home", str(tmp_path)]) == code
        return "".join(capsys.readouterr())

    return command


def test_runs_are_listed_with_progress_score_differences_and_size(say, tmp_path):
    (tmp_path / "runs/broken-0123456789ab").mkdir()
    text = say(runs)
    score = "    better  loss 5.000 -> 0.500  1 -> 18 of 20 answers right"
    assert f"{FIRST.run_id}  complete  2 MB\n{score}\n    some/model  rank 16\n" in text
    assert f"{SECOND.run_id}  stopped at 40 %  2 MB\n{score}\n    some/model  rank 4\n" in text
    assert "broken-0123456789ab  damaged  0 B" in text
    rows = {row["run_id"]: row for row in json.loads(say(runs, "--json"))}
    assert rows[SECOND.run_id]["settings"] == {"model.lora.rank": 4}


@pytest.mark.parametrize(
    ("held_out", "verdict"), [("-9-9", f"{SECOND.run_id} is worse than {FIRST.run_id}"), ("other", "--compare")]
)
def test_a_comparison_gives_a_verdict_on_the_same_rows_only(say, tmp_path, held_out, verdict):
    result = Validation(400, 3.0, 2, 20, held_out=held_out)
    write_validations(RunStore(tmp_path / "runs" / SECOND.run_id), ValidationRecord(held_out, result, result, result))
    text = say(runs, "compare", FIRST.run_id, SECOND.run_id)
    assert verdict in text and "delete" not in text


def test_a_run_is_deleted_only_after_a_yes(say, tmp_path, monkeypatch):
    for words, message in [([], "needs a run"), (["notes"], "matches 2 runs"), ([".."], "matches no runs")]:
        assert message in say(runs, "delete", *words, "--yes", code=2)
    assert "add --yes" in say(runs, "delete", SECOND.run_id, code=2)
    monkeypatch.setattr("sys.stdin", io.StringIO("\ny\n"))
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    assert "nothing was deleted" in say(runs, "delete", SECOND.run_id, code=1) and SECOND.run_id in say(runs)
    assert "freed 2 MB" in say(runs, "delete", SECOND.run_id[:-4])
    assert [folder.name for folder in (tmp_path / "runs").iterdir()] == [FIRST.run_id]
    assert "The run is complete" in say(status), "the remaining run has become the last one"
    say(runs, "delete", "notes", "--yes")
    assert "There are no runs" in say(runs) and "no peer is running" in say(status, code=1)


def test_only_the_run_of_a_running_peer_is_protected(say, tmp_path):
    with Home.open(tmp_path):
        assert "is in use" in say(runs, "delete", FIRST.run_id, "--yes", code=1), "its run is unknown"
        with contextlib.closing(ControlSocket(tmp_path, lambda request: {"run_id": SECOND.run_id})):
            assert "swarm stop" in say(runs, "delete", SECOND.run_id, "--yes", code=1)
            assert "deleted" in say(runs, "delete", FIRST.run_id, "--yes")


def test_a_waiting_follower_protects_no_run(say, tmp_path):
    with Home.open(tmp_path), contextlib.closing(ControlSocket(tmp_path, lambda request: {"pid": 1})):
        assert "deleted" in say(runs, "delete", SECOND.run_id, "--yes")


def test_status_works_after_the_end(say, tmp_path):
    text = say(status, code=1)
    assert text.startswith("stopped  40 % done\nheld out: better") and "resume it with swarm start" in text
    assert f"swarm export notes-model --run-id {FIRST.run_id}" in say(status, "--run-id", FIRST.run_id)
    (tmp_path / "runs" / FIRST.run_id / "events.jsonl").unlink()
    found = json.loads(say(status, "--run-id", FIRST.run_id, "--json"))
    assert (found["activity"]["state"], found["model"], found["trend"]) == ("complete", "some/model", "better")
    assert FIRST.run_id in say(status, "--run-id", "notes-000000000000", code=1)


def test_the_start_of_an_id_names_a_run(say, tmp_path, monkeypatch):
    start = FIRST.run_id[:-6]
    assert "The run is complete" in say(status, "--run-id", start)
    assert "matches 2 runs" in say(status, "--run-id", "notes", code=2)
    both = say(runs)
    with Home.open(tmp_path) as home:
        store(home, dataclasses.replace(FIRST, seed=7), 5)
    listed = both.partition("\n\n")[0]
    assert say(runs, "compare", start, SECOND.run_id).startswith(f"{listed}\n\nVerdict") and both != say(runs)
    monkeypatch.setenv("SWARM_HOME", str(tmp_path))
    assert model_folder(Path(start)) == tmp_path / "runs" / FIRST.run_id
    assert model_folder(Path("notes")) == Path("notes")


def test_a_run_is_listed_with_its_present_length(say, tmp_path):
    amendment = next_amendment(Keypair(bytes(32)), FIRST, None, total_tokens=1700)
    save_amendment(RunStore(tmp_path / "runs" / FIRST.run_id), amendment)
    lengths = {row["run_id"]: row["settings"]["train.total_tokens"] for row in json.loads(say(runs, "--json"))}
    assert lengths == {FIRST.run_id: 1700, SECOND.run_id: 1000}

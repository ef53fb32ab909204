"""The journal: every event, in order, readable after any end, and never in the way of training."""

import itertools
import json
import subprocess
import sys

import pytest

from swarm.events import Bus, Warning
from swarm.home.run_store import RunStore
from swarm.ui import journal as journal_module
from swarm.ui.journal import Journal, json_line
from tests.buses import warning_bus
from tests.systems import is_private, posix_only


def lines_of(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.fixture
def warnings():
    return []


def test_every_event_is_a_json_line_with_its_time(tmp_path, run, warnings):
    times = iter([100.0, 101.12345])
    journal = Journal(RunStore(tmp_path), bus=warning_bus(warnings.append), clock=lambda: next(times))
    journal(run.progress())
    journal(run.left())
    assert lines_of(tmp_path / "events.jsonl") == [
        {"time": 100.0, **run.progress().as_json()},
        {"time": 101.123, "event": "left", "reason": "finished"},
    ]
    journal.close()
    journal.close()
    assert warnings == []


def test_events_are_flushed_at_once(tmp_path, run, warnings):
    journal = Journal(RunStore(tmp_path), bus=warning_bus(warnings.append))
    journal(run.committed())
    assert len(lines_of(tmp_path / "events.jsonl")) == 1
    assert is_private(tmp_path / "events.jsonl")
    journal.close()


def test_the_next_start_goes_on_below_the_events_of_the_last(tmp_path, run, warnings):
    for number, event in enumerate((run.progress(), run.left())):
        journal = Journal(
            RunStore(tmp_path), bus=warning_bus(warnings.append), clock=lambda number=number: 100.0 + number
        )
        journal(event)
        journal.close()
    assert [(line["time"], line["event"]) for line in lines_of(tmp_path / "events.jsonl")] == [
        (100.0, "progress"),
        (101.0, "left"),
    ]
    assert warnings == []


def test_a_restart_goes_on_below_even_after_half_a_line(tmp_path, run, warnings):
    (tmp_path / "events.jsonl").write_text('{"event": "left"}\n{"event": "prog')
    journal = Journal(RunStore(tmp_path), bus=warning_bus(warnings.append))
    journal(run.left())
    journal.close()
    text = (tmp_path / "events.jsonl").read_text().splitlines()
    assert text[:2] == ['{"event": "left"}', '{"event": "prog']
    assert json.loads(text[2])["reason"] == "finished"


def test_events_after_the_close_are_let_go(tmp_path, run, warnings):
    journal = Journal(RunStore(tmp_path), bus=warning_bus(warnings.append))
    journal.close()
    journal(run.left())
    assert lines_of(tmp_path / "events.jsonl") == []
    assert warnings == []


@pytest.mark.skipif(sys.platform != "linux", reason="this system has no /dev/full")
def test_on_a_full_disk_it_stops_with_one_warning(tmp_path, run, warnings):
    (tmp_path / "events.jsonl").symlink_to("/dev/full")
    journal = Journal(RunStore(tmp_path), bus=warning_bus(warnings.append))
    for _ in range(3):
        journal(run.progress())
    assert len(warnings) == 1
    assert "No space left on device" in warnings[0]
    assert "training continues" in warnings[0]


@pytest.mark.skipif(sys.platform != "linux", reason="this system has no /dev/full")
def test_write_warning_can_be_emitted_as_an_event(tmp_path, run):
    (tmp_path / "events.jsonl").symlink_to("/dev/full")
    bus, seen = Bus(), []
    bus.listen(Journal(RunStore(tmp_path), bus=warning_bus(lambda text: bus.emit(Warning(text)))))
    bus.listen(seen.append)
    bus.emit(run.progress())
    bus.emit(run.left())
    assert [event.kind for event in seen] == ["warning", "progress", "left"]


@posix_only("tmpfs")
def test_a_disk_that_fills_up_keeps_every_whole_line(tmp_path, run, warnings):
    mount = ["mount", "-t", "tmpfs", "-o", "size=16k", "swarm-test", str(tmp_path)]
    mounted = subprocess.run(mount, capture_output=True)
    if mounted.returncode != 0:
        pytest.skip("may not mount a small disk here")
    try:
        journal = Journal(RunStore(tmp_path), bus=warning_bus(warnings.append))
        for _ in range(1000):
            journal(run.progress())
        assert len(warnings) == 1
        whole = (tmp_path / "events.jsonl").read_text().split("\n")[:-1]
        assert len(whole) > 20
        assert all(json.loads(line)["event"] == "progress" for line in whole)
    finally:
        subprocess.run(["umount", "-l", str(tmp_path)], check=True)


def test_a_folder_that_is_gone_is_a_warning_too(tmp_path, run, warnings):
    journal = Journal(RunStore(tmp_path / "gone"), bus=warning_bus(warnings.append))
    journal(run.progress())
    journal.close()
    assert len(warnings) == 1


def test_a_line_is_valid_json_whatever_the_numbers_and_names(run):
    line = json_line(run.progress(loss=float("nan")))
    assert json.loads(line, parse_constant=pytest.fail)["loss"] is None
    assert json.loads(json_line(run.progress(loss=float("-inf"))))["loss"] is None
    line = json_line(run.warning(run.EVIL + "\u2028"))
    assert line.isascii() and line.count("\n") == 1 and "\x1b" not in line
    assert json.loads(line)["text"] == run.EVIL + "\u2028"


@pytest.mark.slow
def test_journal_stays_within_its_limit_and_covers_the_whole_run(tmp_path, run, warnings, monkeypatch):
    limit = 200 * len(json_line(run.progress(), time=1000.0))  # in lines, whatever fields they have
    monkeypatch.setattr(journal_module, "MAX_JOURNAL_BYTES", limit)
    path, seconds = tmp_path / "events.jsonl", itertools.count()
    journal = Journal(RunStore(tmp_path), bus=warning_bus(warnings.append), clock=lambda: float(next(seconds)))
    for number in range(4000):
        journal(Warning(f"number {number}") if number % 500 == 0 else run.progress())
        assert path.stat().st_size <= limit
    journal.close()
    lines = lines_of(path)
    times = [line["time"] for line in lines if line["event"] == "progress"]
    assert [line["time"] for line in lines if line["event"] == "warning"] == list(range(0, 4000, 500))
    assert times == sorted(times) and times[0] == 1 and times[-30:] == list(range(3970, 4000))
    assert max(later - earlier for earlier, later in itertools.pairwise(times)) < 200
    assert warnings == [] and is_private(path)


def test_an_oversized_journal_of_an_earlier_version_is_thinned_out(tmp_path, run, warnings, monkeypatch):
    monkeypatch.setattr(journal_module, "MAX_JOURNAL_BYTES", 20_000)
    path = tmp_path / "events.jsonl"
    path.write_text("".join(json_line(run.progress(), time=float(second)) for second in range(1000)) + '{"time": 1')
    journal = Journal(RunStore(tmp_path), bus=warning_bus(warnings.append), clock=lambda: 1000.0)
    journal(run.left())
    journal.close()
    lines = path.read_text().splitlines()
    assert path.stat().st_size <= 10_000 and warnings == []
    assert json.loads(lines[0])["time"] == 0 and json.loads(lines[-1])["event"] == "left"

"""Long operations are counted wherever their work is done, shown to the user, and awaited while they advance."""

import asyncio
import io
import json
import queue
from types import SimpleNamespace

import pytest
from rich.console import Console

from swarm.events import Check, Operations
from swarm.host import operations
from swarm.ui.console import JsonView, PlainView
from swarm.ui.dashboard import Dashboard
from swarm.ui.live import panel


@pytest.fixture
def now(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(operations, "time", SimpleNamespace(monotonic=lambda: now[0]))
    return now


def test_an_operation_counts_its_own_unit_also_in_threads_and_tasks():
    async def work():
        await asyncio.to_thread(operations.advance, 5, operations.WRITTEN)
        await asyncio.ensure_future(asyncio.to_thread(operations.advance, 7, operations.READ))

    with operations.track("outer", 10, operations.WRITTEN) as outer, operations.track(unit=operations.READ) as inner:
        asyncio.run(work())
    assert (outer.done, inner.done) == (5, 7)


def test_work_outside_of_an_operation_is_no_progress_even_in_a_task_that_one_has_started():
    async def main():
        async def later():
            operations.advance()

        with operations.track(topic="ended"):
            task = asyncio.ensure_future(later())
        await task

    asyncio.run(main())
    assert operations.count("ended") == 0


def test_a_loop_that_raises_ends_its_operation():
    with pytest.raises(KeyError):
        for _ in operations.each("looping", [1, 2], "rows"):
            assert "looping" in operations.running_names()
            raise KeyError
    assert "looping" not in operations.running_names()


@pytest.mark.parametrize(
    ("total", "unit", "skipped", "done", "text"),
    [
        (4 * 10**9, operations.WRITTEN, 0, 10**9, "1 GB of 4 GB, for 1:00, about 3 min left"),
        (4 * 10**9, operations.TRANSFERRED, 2 * 10**9, 10**9, "3 GB of 4 GB, for 1:00, about 60 s left"),
        (55, "passes", 0, 0, "0 of 55 passes, for 1:00"),
        (0, "passes", 0, 3, "3 passes, for 1:00"),
        (0, "", 0, 0, "for 1:00"),
        (2, "fragments", 0, 3, "2 of 2 fragments, for 1:00"),
    ],
)
def test_the_time_left_follows_from_what_this_process_has_done(now, total, unit, skipped, done, text):
    with operations.track("it", total, unit) as operation:
        operations.skip(skipped, unit)
        operations.advance(done, unit)
        now[0] = 60
        assert operation.describe()["text"] == f"it: {text}"


def test_a_wait_ends_only_when_the_count_has_stood_still(now):
    timer = operations.StallTimer(100)
    for count in range(10):
        now[0] += 99
        assert not timer.has_stalled(count)
    now[0] += 99
    assert not timer.has_stalled(None)
    now[0] += 1
    assert timer.has_stalled(9)


def test_only_long_operations_are_reported_and_their_end_is_too(now, monkeypatch):
    monkeypatch.setattr(operations, "REPORT_S", 0.001)
    reports = queue.Queue()
    with operations.reporting(reports.put):
        with operations.track("long"), operations.track():
            now[0] = operations.QUIET_S
            with operations.track("short"):
                assert [one["what"] for one in reports.get(timeout=30).running] == ["long"]
        while reports.get(timeout=30).running:
            pass


def test_every_view_shows_a_long_operation(now):
    with operations.track("saving a checkpoint", 4 * 10**9, operations.WRITTEN) as operation:
        operations.advance(10**9, operations.WRITTEN)
        now[0] = 60
        event = Operations([operation.describe()])
    text = "saving a checkpoint: 1 GB of 4 GB, for 1:00, about 3 min left"
    dashboard = Dashboard()
    dashboard(event)
    assert f"busy: {text}" in dashboard.lines() and dashboard.document()["operations"][0]["seconds_left"] == 180
    screen = Console(file=io.StringIO(), width=80)
    screen.print(panel(dashboard.state, 78))
    assert text in screen.file.getvalue()
    plain = PlainView(io.StringIO(), verbose=False, interval_s=1)
    for now[0] in (60, 62, 70):
        plain.show(event, now[0])
    assert plain._stream.getvalue() == 2 * f"{text}\n"
    dashboard(Operations([]))
    assert "busy" not in " ".join(dashboard.lines())


def test_the_first_event_for_a_script_stays_a_check():
    view = JsonView(io.StringIO())
    for event in Operations([]), Check("device", "cpu", 0.0), Operations([]):
        view.show(event, 0.0)
    assert [json.loads(line)["event"] for line in view._stream.getvalue().splitlines()] == ["check", "operations"]

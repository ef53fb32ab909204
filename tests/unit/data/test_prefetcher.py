"""A feeder has rows ready, and keeps trying what fails."""

import threading
import time
import weakref

import pytest

from swarm.data.shared.division import Division
from swarm.data.stream import prefetcher
from swarm.data.stream.divided_feed import DividedFeed
from swarm.data.stream.prefetcher import (
    CHUNK_TIMEOUT_S,
    FIRST_CHUNK_TIMEOUT_S,
    MAX_BACKOFF_S,
    reason,
)
from swarm.errors import ConfigError, NetworkError
from tests.unit.data.made_up import ROWS, MadeUp, in_order


class One:
    """A feeder of one made-up source, with everything in the test's hands."""

    def __init__(self, source: MadeUp) -> None:
        self.now, self.pauses, self.changed = 0.0, [], threading.Condition()
        self.retry = threading.Semaphore(0)
        self.feeder = DividedFeed(
            source, Division("anna"), phase=0, clock=lambda: self.now, changed=self.changed, pause=self._pause
        )
        self.feeder.start()

    def _pause(self, stop: threading.Event, seconds: float) -> None:
        self.pauses.append(seconds)
        while not self.retry.acquire(timeout=0.01) and not stop.is_set():
            pass

    def until(self, true) -> None:
        with self.changed:
            assert self.changed.wait_for(true, 60)

    def take(self, number: int) -> list[tuple[int, ...]]:
        found = []
        for _ in range(number):
            self.until(self.feeder.has_row)
            with self.changed:
                tokens = self.feeder.next_row().tokens.tolist()
            found.append((tokens[0], *tokens[2:5]))
        return found


@pytest.fixture
def one():
    made: list[One] = []

    def make(source: MadeUp) -> One:
        made.append(One(source))
        return made[-1]

    yield make
    for each in made:
        each.feeder.stop()


def source(**options) -> MadeUp:
    return MadeUp(0, 0, "pile", **options)


def test_rows_come_in_order_over_blocks_and_passes(one):
    assert one(source()).take(50) == in_order(50)


def test_the_next_block_is_made_while_this_one_is_used(one):
    made = source()
    each = one(made)
    each.take(1)
    each.until(lambda: len(each.feeder._loaded) == 2)
    assert made.asked == [(0, 0), (0, 1)], "and no more than that is kept"


def test_a_failure_is_tried_again_after_longer_and_longer(one):
    made = source()
    made.error = NetworkError("no route", why="cable")
    each = one(made)
    for number in range(11):
        each.until(lambda: each.feeder.error is not None)
        with each.changed:
            assert each.feeder.is_stalled() and not each.feeder.has_row()
        if number < 10:
            each.retry.release()
            while len(each.pauses) < number + 2:
                each.changed.acquire()
                each.changed.wait(0.01)
                each.changed.release()
    assert each.pauses[:4] == [1.0, 2.0, 4.0, 8.0] and each.pauses[-1] == MAX_BACKOFF_S
    made.error = None
    each.retry.release()
    assert each.take(20) == in_order(20)
    assert each.feeder.error is None


def test_hanging_source_is_stalled_only_after_a_timeout(one):
    made = source()
    made.gate.clear()
    each = one(made)
    assert not each.feeder.is_stalled()
    each.now = FIRST_CHUNK_TIMEOUT_S - 1
    assert not each.feeder.is_stalled(), "finding and reading a source may take long"
    each.now = FIRST_CHUNK_TIMEOUT_S + 1
    assert each.feeder.is_stalled()
    made.gate.set()
    each.take(1)
    each.until(lambda: len(each.feeder._loaded) == 2)
    made.gate.clear()
    each.now += 1000.0
    each.take(2 * ROWS - 1)
    with each.changed:
        assert not each.feeder.is_stalled(), "the time runs from when the next block is needed"
        each.now += CHUNK_TIMEOUT_S + 1
        assert each.feeder.is_stalled()
    made.gate.set()


def test_blocks_without_a_row_are_passed_over_but_not_for_ever(one):
    class Sparse(MadeUp):
        def read_block(self, blocks, pass_number, number):
            return super().read_block(blocks, pass_number, number) if number == 1 else []

    assert [row[2] for row in one(Sparse(0, 0, "pile")).take(3 * ROWS)] == [1] * 3 * ROWS
    empty = one(source(rows=0))
    empty.until(lambda: empty.feeder.error is not None)
    assert isinstance(empty.feeder.error, ConfigError) and "sources.pile" in empty.feeder.error.do


def test_a_library_s_own_errors_do_not_end_it(one):
    made = source()
    made.error = KeyError("surprise")
    each = one(made)
    each.until(lambda: each.feeder.error is not None)
    assert reason(each.feeder.error) == "KeyError: 'surprise'"
    made.error = None
    each.retry.release()
    assert each.take(2) == in_order(2)
    assert reason(NetworkError("no route", why="cable")) == "no route (cable)"


def test_stop_ends_the_thread(one):
    each = one(source())
    each.take(1)
    each.feeder.stop()
    each.feeder._thread.join(60)
    assert not each.feeder._thread.is_alive()


def test_the_end_of_the_program_waits_for_what_is_being_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python aborts if it ends while a thread is inside pyarrow."""
    monkeypatch.setattr(prefetcher, "_started", weakref.WeakSet())  # those of other tests may hang
    reads, ends = threading.Event(), threading.Event()

    class Slow(MadeUp):
        def read_block(self, *place):
            reads.set()
            time.sleep(0.2)
            ends.set()
            return []

    DividedFeed(
        Slow(0, 0, "slow"), Division("anna"), phase=0, clock=time.monotonic, changed=threading.Condition()
    ).start()
    assert reads.wait(10) and not ends.is_set()
    prefetcher._end_threads()
    assert ends.is_set()

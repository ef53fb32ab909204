"""Peers divide each pass, which is shown by counting how often each row is read."""

import json

import pytest

from swarm.data.shared.pass_split import KEPT_RANGES, LAST_BELIEVED_SLOT, REPORTED_RANGES, PassSplit, ReadingReport
from swarm.data.sources import chunk_writer
from swarm.shared_data.shared_stream import SharedStream
from tests.unit.data.shared.support import Readers, numbers_in, rows_of, share_numbered


@pytest.fixture(scope="module", params=[2**19, 2_000], ids=["one chunk", "five chunks"])
def text(request, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chunk_writer, "TEXT_CHUNK_BYTES", request.param)
        run, store = share_numbered(tmp_path_factory.mktemp("shared"), 300)
    return run, store, store.manifest.sources["rows"].samples


def test_a_lone_peer_reads_whole_passes_in_new_orders_also_across_a_restart(text):
    run, store, count = text
    first, second = (SharedStream(rows_of(run, store), reader="me") for _ in range(2))
    read = numbers_in(first.next_batch(count + 50))
    second.load_state(json.loads(json.dumps(first.state())))
    read += numbers_in(second.next_batch(2 * count - 50))
    passes = [tuple(read[start : start + count]) for start in range(0, 3 * count, count)]
    assert len(set(passes[0])) == count and all(sorted(one) == sorted(passes[0]) for one in passes)
    assert len({*passes, tuple(sorted(passes[0]))}) == 4


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("speeds", "delay_s", "batch"),
    [([1, 1, 1], 1.5, 2), ([30, 1, 1], 1.5, 2), ([1, 1, 30], 0, 1), ([4, 2, 1, 1], 1.5, 1), ([1] * 16, 1.5, 1)],
    ids=str,
)
def test_peers_of_any_speed_read_each_row_once_in_a_pass(text, speeds, delay_s, batch):
    run, store, count = text
    swarm = Readers(run, store, delay_s=delay_s)
    for number, speed in enumerate(speeds):
        swarm.join(f"peer {number:02}", speed)
    swarm.read_until(3 * count, batch=batch)
    assert swarm.share_read(3, of=count) > 0.85
    assert len(swarm.counts) == count and min(swarm.counts.values()) >= 2


@pytest.mark.nightly(after=1)
def test_peers_that_join_leave_and_restart_leave_no_rows_out(text):
    run, store, count = text
    swarm = Readers(run, store, delay_s=1.5)
    swarm.join("starter", 1)
    swarm.read_until(0.4 * count)
    swarm.join("b", 1), swarm.join("a", 3)
    swarm.read_until(0.7 * count)
    saved = swarm.leave("starter")
    swarm.read_until(1.5 * count)
    swarm.join("starter", 1, saved)
    swarm.read_until(1.8 * count)
    swarm.leave("a"), swarm.leave("b")
    swarm.read_until(2.2 * count)
    swarm.join("late", 30)
    swarm.read_until(3 * count)
    assert swarm.share_read(3, of=count) > 0.9
    assert len(swarm.counts) == count and min(swarm.counts.values()) >= 2


def test_of_two_peers_that_read_side_by_side_one_moves_away():
    splits = {name: PassSplit(name, pass_slots=1000) for name in "ab"}
    for split in splits.values():
        split.mark_read((0, 10))
    late = {name: split.report(30) for name, split in splits.items()}
    for name, other in ("ab", "ba"):
        splits[name].mark_read((10, 20))
        splits[name].learn({other: late[other]})
    assert (splits["a"].next_slot(), splits["b"].next_slot()) == (20, None)


def test_false_reports_cannot_stop_a_peer_or_fill_its_memory():
    split = PassSplit("me", pass_slots=1000)
    split.learn({"liar": ReadingReport(((0, 2**53), (9, 3)), claim=(0, 2**53))})
    assert split.jump_target() < 1000
    for start in range(0, 100_000, 1000):
        split.learn({"liar": ReadingReport(tuple((start + 2 * n, start + 2 * n + 1) for n in range(REPORTED_RANGES)))})
    assert len(split.read_ranges()) == KEPT_RANGES and len(split.report().read) == REPORTED_RANGES
    split.learn({"liar": ReadingReport(((0, LAST_BELIEVED_SLOT),))})
    assert LAST_BELIEVED_SLOT <= split.jump_target() < LAST_BELIEVED_SLOT + 1000

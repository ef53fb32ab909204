"""A peer's batches: from the chunks that it has, with its own text, and with sources that are not shared."""

import dataclasses
import threading
from collections import Counter

import pytest

from swarm.config import AveragingConfig, DataConfig, SourceConfig
from swarm.data.base.text_stream import TextClosed
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources import chunk_writer
from swarm.data.sources.chunk_writer import write_own_text
from swarm.data.sources.shards import find_shards
from swarm.data.stream.mixture import open_mixture
from swarm.errors import StateError
from swarm.shared_data.shared_stream import SharedStream
from tests.unit.data.shared.support import LENGTH, TOKENIZER, numbered, numbers_in, rows_of, share, share_numbered
from tests.unit.data.task_sets import run_over, write_jsonl


def own_text(run, store, folder, rows):
    shards = find_shards(SourceConfig(files=[str(write_jsonl(folder / "mine.jsonl", rows))]))
    return ChunkStore.open(folder / "own", write_own_text(run, folder / "own", {"rows": shards}, store))


def test_plain_text_is_read_end_to_end_with_every_token_in_each_pass(tmp_path):
    data = DataConfig(files=[str(write_jsonl(tmp_path / "rows.jsonl", numbered(200)))])
    run = dataclasses.replace(run_over({"a": {"stdlib": True}}, length=50), data=data, sources={})
    run, store = share(run, tmp_path / "text")
    tokens = store.manifest.sources["data"].samples * LENGTH
    batch = SharedStream(rows_of(run, store), reader="me").next_batch(-(-tokens // 50))
    starts = int((batch.tokens == ord("#")).sum())
    assert batch.segments is None and 0 <= starts - tokens // LENGTH <= 50 // LENGTH + 1


def test_a_peer_trains_on_the_chunks_that_it_has_and_turns_to_new_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(chunk_writer, "TEXT_CHUNK_BYTES", 2_000)
    run, origin = share_numbered(tmp_path, 300)
    store, source = ChunkStore(tmp_path / "friend", origin.manifest), origin.manifest.sources["rows"]
    store.add(source.train[0], origin.compressed(source.train[0]))
    stream, here = SharedStream(rows_of(run, store), reader="me"), len(origin.samples(source.train[0]))
    early = Counter(numbers_in(stream.next_batch(here + 5)))
    assert len(early) == here and any(not store.has(chunk) for chunk in store.wanted()[1:])
    for chunk in source.train:
        store.add(chunk, origin.compressed(chunk))
    later = numbers_in(stream.next_batch(source.samples - here))
    assert len({*early, *later}) == source.samples


def test_a_peer_without_chunks_waits_until_it_is_closed(tmp_path):
    run, origin = share_numbered(tmp_path, 50)
    stream = SharedStream(rows_of(run, ChunkStore(tmp_path / "friend", origin.manifest)), reader="me")
    threading.Timer(0.05, stream.close).start()
    with pytest.raises(TextClosed):
        stream.next_batch(1)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("own_rows", "peer_share"), [(5, 1), (5, 0.1), (50, 1), (5000, 1)])
def test_own_text_is_read_as_often_as_the_shared_one_and_in_at_most_half_of_the_rows(tmp_path, own_rows, peer_share):
    total = 3 * 295
    run, store = share_numbered(tmp_path, 300, total_tokens=total * LENGTH)
    run, progress = dataclasses.replace(run, averaging=AveragingConfig(tokens_per_round=total * LENGTH // 20)), 0
    own = rows_of(run, own_text(run, store, tmp_path, numbered(own_rows, "@")))
    stream = SharedStream(rows_of(run, store), reader="me", own=own, swarm_tokens=lambda: progress)
    steps, read = round(total * peer_share), []
    for step in range(steps):
        progress = step * total * LENGTH // steps
        read += [(step, number) for number in numbers_in(stream.next_batch(1), "@")]
    counts = Counter(number for _, number in read)
    if own_rows > total:
        assert abs(len(read) - steps / 2) <= 1 and set(counts.values()) == {1}
    else:
        assert counts == dict.fromkeys(range(own_rows), 3)
        assert read[-1][0] > 0.8 * steps, "it is spread over the run"


def test_copies_of_shared_files_and_held_out_rows_are_not_added(tmp_path):
    run, store = share_numbered(tmp_path, 300)
    assert own_text(run, store, tmp_path / "copy", numbered(300)).manifest.sources == {}
    own = own_text(run, store, tmp_path / "longer", numbered(900))
    kept = own.manifest.sources["rows"].samples + len(own.held_out("rows"))
    assert kept == 900 - len(store.held_out("rows")) < 900


def test_sources_keep_their_shares_in_each_phase_also_those_that_are_not_shared(tmp_path):
    sources = {
        name: {"files": [str(write_jsonl(tmp_path / f"{name}.jsonl", numbered(200, mark)))]}
        for name, mark in {"a": "#", "b": "@", "hub": "%"}.items()
    }
    phases = [{"tokens": 1000, "mixture": {"a": 1, "b": 2, "hub": 1}}, {"mixture": {"b": 1}}]
    run, tokens = run_over(sources, phases=phases, length=LENGTH), 0
    _, store = share(run_over({name: sources[name] for name in "ab"}, length=LENGTH), tmp_path / "text")
    rest = open_mixture(run, TOKENIZER, vocabulary=320, reader="me", swarm_tokens=lambda: tokens, without={"a", "b"})
    stream = SharedStream(rows_of(run, store), reader="me", unshared=rest, swarm_tokens=lambda: tokens)
    batch = stream.next_batch(100)
    assert [len(numbers_in(batch, mark)) for mark in "#@%"] == [25, 50, 25]
    assert stream.reports().keys() == {"0/a", "0/b"}
    stream.load_state(stream.state())
    tokens = 1000
    assert len(numbers_in(stream.next_batch(10), "@")) == 10
    with pytest.raises(StateError):
        stream.load_state({"pass": 0, "position": 3})
    stream.close()

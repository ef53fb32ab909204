"""The shared text of a stored run gives a newcomer every row except those with an access token."""

import asyncio
import dataclasses

import pytest

from swarm.config.access import AccessConfig
from swarm.data.files.credentials import MORE_TOKENS
from swarm.data.shared.cleaned_chunks import ChunkCleaner
from swarm.data.sources import chunk_writer
from swarm.events import Bus
from swarm.network.wire.keys import Keypair
from swarm.shared_data import text_exchange
from swarm.shared_data.shared_stream import SharedStream
from swarm.shared_data.text_exchange import HAS_TOKEN, TEXT, TextFetcher, TextObjectSource
from tests.unit.data.shared.support import LENGTH, numbered, rows_of, share
from tests.unit.data.task_sets import run_over, write_jsonl
from tests.unit.store.test_object_sources import Swarm

TOKEN = "gsk_" + "aB3d" * 13
OWNER, MEMBER, NEWCOMER = (Keypair(bytes([number]) * 32) for number in range(3))


@pytest.fixture
def stored(tmp_path, monkeypatch):
    monkeypatch.setattr(text_exchange, "FETCH_POLL_S", 0.01)
    file = write_jsonl(tmp_path / "rows.jsonl", [*numbered(40), {"text": f"Why is {TOKEN} refused?"}])
    run = run_over({"rows": {"files": [str(file)], "ignored_marks": [MORE_TOKENS]}}, length=LENGTH)
    return share(dataclasses.replace(run, access=AccessConfig(owner=OWNER.peer_id)), tmp_path / "text")


def fetched(run, store, cleaner, folder):
    """The newcomer's store and fetcher, once it has everything or has been refused something."""

    async def is_withheld():
        return False

    async def fetch():
        swarm = Swarm(TEXT, ada=TextObjectSource(store, cleaner, is_withheld))
        fetcher = TextFetcher(swarm, ChunkCleaner(run, NEWCOMER), bus=Bus())
        fetcher.limit_bytes = 10**9
        copy = await fetcher.fetch_manifest(folder, run.text_digest)
        fetching = asyncio.ensure_future(fetcher.run_forever(copy, max_bytes=lambda: 10**9))
        while not (copy.is_complete or fetcher.problem or fetching.done()):
            await asyncio.sleep(0.01)
        fetching.cancel()
        return copy, fetcher

    return asyncio.run(fetch())


def texts(store):
    return {sample.text for chunk in store.chunks.values() for sample in store.samples(chunk) or ()}


def test_the_owner_sends_a_cleaned_copy_that_members_pass_on(stored, tmp_path):
    run, store = stored
    first, _ = fetched(run, store, ChunkCleaner(run, OWNER), tmp_path / "first")
    second, _ = fetched(run, first, ChunkCleaner(run, MEMBER), tmp_path / "second")
    assert texts(first) == texts(second) == {text for text in texts(store) if TOKEN not in text} != texts(store)


def test_a_member_does_not_send_the_original(stored, tmp_path):
    run, store = stored
    copy, fetcher = fetched(run, store, ChunkCleaner(run, MEMBER), tmp_path / "copy")
    assert TOKEN not in str(texts(copy)) and fetcher.problem == HAS_TOKEN


def test_a_copy_that_the_owner_has_not_signed_is_refused(stored, tmp_path):
    run, store = stored
    cleaner = ChunkCleaner(run, MEMBER)
    cleaner._owner = MEMBER.peer_id
    copy, fetcher = fetched(run, store, cleaner, tmp_path / "copy")
    assert not copy.is_complete and "not signed by the owner" in fetcher.problem


@pytest.mark.parametrize("is_packed", [True, False])
def test_training_passes_over_a_chunk_that_has_lost_its_only_row(request, tmp_path, monkeypatch, is_packed):
    monkeypatch.setattr(chunk_writer, "TEXT_CHUNK_BYTES", 1)
    run, store = request.getfixturevalue("stored")
    copy, _ = fetched(run, store, ChunkCleaner(run, OWNER), tmp_path / "copy")
    assert [] in map(copy.samples, copy.manifest.sources["rows"].train)
    rows = rows_of(run, copy)
    for source in rows.by_key.values():
        source._is_packed = is_packed
    stream = SharedStream(rows, reader="ada", others=dict)
    assert len(stream.next_batch(100).tokens) == 100

"""The shared text of a stored run loses what its files hide, at every member, and keeps its held-out rows."""

import asyncio
import shutil
from types import SimpleNamespace

import pytest

from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.cleaned_chunks import ChunkCleaner
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources import chunk_writer
from swarm.evaluation.validation_set import ValidationSet
from swarm.events import Bus
from swarm.home.run_store import RunStore
from swarm.mailbox.remote_store import SealedFile
from swarm.mailbox.text_files import chunks_to_collect, text_changes
from swarm.shared_data import text_exchange
from swarm.shared_data.deleted_rows import DeletedRows
from swarm.shared_data.hidden_rows import remove_hidden_text
from swarm.shared_data.text_exchange import TEXT, TextFetcher, TextObjectSource
from tests.unit.data.files.test_shown_cells import workbook
from tests.unit.data.shared.test_cleaned_chunks import MEMBER
from tests.unit.data.test_late_exclusions import (
    MARKS,
    ROWS,
    SECRET,
    TOKEN,
    document_of_tokens,
    hidden_column,
    hidden_sheet,
    hidden_words,
)
from tests.unit.shared_data.test_deleted_rows import is_withheld, owner_of
from tests.unit.store.test_object_sources import Swarm


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch):
    monkeypatch.setattr(chunk_writer, "TEXT_CHUNK_BYTES", 2000)


def stored_run(folder, write=hidden_sheet):
    """The owner, and the chunks of a member."""
    path, format_name = write(folder)
    owner = owner_of(folder, [path], format=format_name, ignored_marks=MARKS)
    copy = shutil.copytree(owner.store().folder, folder / "member")
    return owner, ChunkStore.open(copy, owner.run.text_digest)


def start(owner):
    said, run_store = [], RunStore(owner.folder)
    files = DeletedRows(owner.run, run_store, LocalFiles(), owner.key)
    remove_hidden_text(run_store, owner.store(), files, ChunkCleaner(owner.run, owner.key), said.append)
    return said


def trained(store):
    return "\n".join(sample.text for chunk in store.train_chunks for sample in store.samples(chunk))


def in_box(store):
    paths = (path for path in store.folder.iterdir() if path.suffix != ".original")
    return {path.name: SealedFile(size=path.stat().st_size, pieces=[]) for path in paths}


@pytest.mark.parametrize("write", [hidden_sheet, hidden_column, hidden_words])
def test_the_owners_chunks_lose_it_and_are_not_withheld(tmp_path, write):
    owner, member = stored_run(tmp_path, write)
    assert "is left out" in str(start(owner)) and SECRET in trained(member)
    store = owner.store()
    assert SECRET not in trained(store) and trained(store).count("Open") > ROWS / 4
    assert store.held_out("rows") == member.held_out("rows")
    write(tmp_path)
    assert not is_withheld(owner)


def sent(store):
    """All that a peer would send of its text, to newcomers or to a mailbox."""
    return "\n".join(sample.text for chunk in store.chunks.values() for sample in store.samples(chunk))


@pytest.mark.parametrize("write", [hidden_sheet, hidden_column, hidden_words])
def test_held_out_rows_keep_it_but_are_neither_sent_nor_quoted_with_it(tmp_path, write):
    owner, member = stored_run(tmp_path, write)
    files = SharedFiles(owner.run, owner.store().folder)
    before = ValidationSet(owner.run, files=files, base=None, cache=None)
    start(owner)
    store, after = owner.store(), ValidationSet(owner.run, files=files, base=None, cache=None)
    assert SECRET in str(store.held_out("rows")) and SECRET not in sent(store)
    assert after.digest == before.digest
    assert any(one.is_quotable for one in before.dataset.examples)
    assert not any(one.is_quotable for one in after.dataset.examples if one.source == "rows")
    uploads = text_changes(store.folder, ChunkCleaner(owner.run, owner.key), None).uploads
    assert uploads.keys() == {f"text/{name}" for name in in_box(member)}


def test_the_parts_of_a_token_that_a_held_out_piece_cuts_are_not_sent(tmp_path):
    owner, member = stored_run(tmp_path, document_of_tokens)
    start(owner)
    assert owner.store().held_out("rows") == member.held_out("rows")
    assert TOKEN[4:20] not in sent(owner.store()) and "Open" in sent(owner.store())


def test_a_filter_that_is_set_later_removes_no_rows(tmp_path):
    book = workbook(*(f"Row {n}" for n in range(ROWS)))
    book.save(tmp_path / "a.xlsx")
    owner, member = stored_run(tmp_path, lambda folder: (folder / "a.xlsx", "text"))
    assert not start(owner)
    for line in range(2, ROWS // 2):
        book.active.row_dimensions[line].hidden = True
    book.save(tmp_path / "a.xlsx")
    assert not start(owner) and trained(owner.store()) == trained(member)


def test_it_is_done_once_the_files_are_back(tmp_path):
    owner, _ = stored_run(tmp_path)
    moved = (tmp_path / "a.xlsx").rename(tmp_path / "away")
    assert not start(owner)
    moved.rename(tmp_path / "a.xlsx")
    assert start(owner) and SECRET not in trained(owner.store())


def test_a_member_exchanges_its_originals(tmp_path):
    owner, member = stored_run(tmp_path)
    held_out = member.held_out("rows")
    start(owner)

    async def is_never_withheld():
        return False

    async def fetch():
        swarm = Swarm(TEXT, ada=TextObjectSource(owner.store(), ChunkCleaner(owner.run, owner.key), is_never_withheld))
        fetcher = TextFetcher(swarm, ChunkCleaner(owner.run, MEMBER), bus=Bus())
        fetching = asyncio.ensure_future(fetcher.run_forever(member, max_bytes=lambda: 10**9))
        async with asyncio.timeout(10 * text_exchange.OFFER_S):
            while SECRET in sent(member):
                await asyncio.sleep(0.01)
        fetching.cancel()

    asyncio.run(fetch())
    assert trained(member) == trained(owner.store()) and member.held_out("rows") == held_out


def test_cleaned_chunks_replace_originals_through_a_mailbox_and_never_the_reverse(tmp_path):
    owner, member = stored_run(tmp_path)
    start(owner)
    store, cleaner = owner.store(), ChunkCleaner(owner.run, MEMBER)
    cleaned = {f"{chunk.digest}.chunk" for chunk in store.chunks.values() if store.has_cleaned(chunk)}

    def changes(own, other):
        return text_changes(own.folder, cleaner, SimpleNamespace(group=lambda name: in_box(other)))

    assert changes(store, member).uploads.keys() == changes(store, member).outdated == {f"text/{n}" for n in cleaned}
    assert {path.name for path in chunks_to_collect(member, cleaner, in_box(store), 0)} <= cleaned
    assert {path.name for path in chunks_to_collect(member, cleaner, in_box(store), 10**6)} == cleaned != set()
    assert member.has_originals
    assert changes(member, store) == ({}, set(), True) and not chunks_to_collect(store, cleaner, in_box(member), 10**6)
    interrupted = member.folder / min(cleaned)
    interrupted.write_bytes((store.folder / interrupted.name).read_bytes()[:100])
    assert not changes(member, store).uploads
    assert interrupted in chunks_to_collect(member, cleaner, in_box(store), 10**6)
    member.shrink(0)
    assert not changes(member, store).has_all

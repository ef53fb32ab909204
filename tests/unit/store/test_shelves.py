"""A peer gives others the base, the tokenizer and the text that its run shares, and nothing else."""

import asyncio
import dataclasses
import hashlib
import shutil
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from swarm.config.run import canonical_json
from swarm.data.shared.chunk_store import write_chunk
from swarm.errors import PeerRefused
from swarm.host.saved_run import base_file
from swarm.host.store.run_store import RunStore
from swarm.inference.swarm_download import fetch_model
from swarm.participant.text.text_exchange import TEXT, TextFetcher, TextShelf
from swarm.store import chunks, pull, server
from swarm.store.caches import partial_beside
from swarm.store.server import Server
from swarm.train.holding.kept_model import has_base_digest
from swarm.train.holding.model_sharing import MODEL, ModelReceiver, ModelShelf, tensors_of
from tests.unit.data.shared.support import share_numbered
from tests.unit.inference.support import adapted, make_run
from tests.unit.store.support import flip_bit


class Swarm:
    """The network of a newcomer, in which each other peer has one shelf."""

    def __init__(self, kind, **shelves):
        self.endpoint = self.directory = self
        self.calls = Counter()
        self._handlers = {peer_id: {} for peer_id in shelves}
        for peer_id, shelf in shelves.items():
            self._registering = self._handlers[peer_id]
            Server(self).share(kind, shelf)

    def register_handler(self, method, handler, *, rate):
        self._registering[method] = handler

    def alive(self):
        """The first peer is asked first, as the only holder."""
        text = SimpleNamespace(chunks=1)
        pairs = zip(self._handlers, [lambda fragment: "a tip", lambda fragment: None], strict=False)
        return {one: SimpleNamespace(role="trainer", tip=tip, text=text) for one, tip in pairs}

    async def call(self, peer_id, method, header, *, max_answer=2**30, **_):
        answer = await self._handlers[peer_id][method](SimpleNamespace(waiting_bytes=0), header, b"")
        assert len(answer[1]) <= max_answer
        self.calls[peer_id, method] += 1
        return answer

    def refuses(self, kind, digest):
        for method in "manifest", "chunk":
            with pytest.raises(PeerRefused):
                asyncio.run(self.call("ada", method, {"kind": kind, "digest": digest, "index": 0}))
        return True


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    for module in chunks, pull, server:
        monkeypatch.setattr(module, "CHUNK_BYTES", 4096)


@pytest.fixture(scope="module")
def starter(tmp_path_factory):
    folder = tmp_path_factory.mktemp("starter")
    run, held = make_run(folder, **adapted(folder / "model"), tokenizer=str(folder / "model"))
    return run, tensors_of(held), folder


def shelf_of(run, tensors, folder):
    return ModelShelf(run, tensors, base=str(folder), store=RunStore(folder))


def receive(run, swarm, folder):
    folder.mkdir(exist_ok=True)
    said = []
    asyncio.run(ModelReceiver(run, swarm, folder, say=said.append).fetch(range(run.fragments)))
    assert all(has_base_digest(base_file(folder, index), one) for index, one in enumerate(run.base_digests))
    return said


def test_a_base_in_memory_arrives_as_files_and_is_passed_on_from_them(starter, tmp_path):
    run, tensors, folder = starter
    receive(run, Swarm(MODEL, ada=shelf_of(run, tensors, folder / "model")), tmp_path / "bob")
    receive(run, Swarm(MODEL, bob=shelf_of(run, lambda fragment: {}, tmp_path / "bob")), tmp_path / "eve")
    first, second = ({one.name: one.read_bytes() for one in (tmp_path / name).iterdir()} for name in ("bob", "eve"))
    assert first == second and not any(name.startswith(".") for name in first)


def test_a_byte_that_is_damaged_at_one_sender_costs_one_chunk(starter, tmp_path):
    run, tensors, folder = starter
    intact = shelf_of(run, tensors, folder / "model")
    receive(run, Swarm(MODEL, ada=intact), tmp_path / "bob")
    receive(run, Swarm(MODEL, ada=intact), tmp_path / "eve")
    base_file(tmp_path / "eve", 1).unlink()
    damaged = base_file(tmp_path / "bob", 1)
    damaged.write_bytes(damaged.read_bytes()[:-1] + bytes([damaged.read_bytes()[-1] ^ 1]))
    swarm = Swarm(MODEL, bob=shelf_of(run, lambda fragment: {}, tmp_path / "bob"), ada=intact)
    assert any("does not match" in text for text in receive(run, swarm, tmp_path / "eve"))
    assert swarm.calls["bob", "chunk"] > 1 and swarm.calls["ada", "chunk"] == 1
    assert not partial_beside(base_file(tmp_path / "eve", 1)).exists()


def test_a_wrong_byte_in_the_mailbox_costs_one_chunk(starter, tmp_path):
    async def from_mailbox(files, what):
        for file in files:
            if (original := tmp_path / "bob" / file.name).exists():
                shutil.copy(original, file)
        if files == [base_file(tmp_path, 1)]:
            flip_bit(files[0])

    run, tensors, folder = starter
    intact = shelf_of(run, tensors, folder / "model")
    receive(run, Swarm(MODEL, ada=intact), tmp_path / "bob")
    said = []
    asyncio.run(ModelReceiver(run, Swarm(MODEL), tmp_path, say=said.append, stored=from_mailbox).fetch([0, 1]))
    assert "in the mailbox does not match" in said[-1] and not base_file(tmp_path, 1).exists()
    receive(run, swarm := Swarm(MODEL, ada=intact), tmp_path)
    assert swarm.calls["ada", "chunk"] == 1


def test_a_command_does_not_download_a_base_that_its_home_folder_has(starter, tmp_path):
    run, tensors, folder = starter
    swarm = Swarm(MODEL, ada=shelf_of(run, tensors, folder / "model"))
    store = RunStore.of(tmp_path, run.run_id)
    store.folder.mkdir(parents=True)
    store.config.write(canonical_json(run))
    receive(run, swarm, store.received)
    swarm.run = asyncio.run
    found = fetch_model(SimpleNamespace(run=run, network=swarm), None, with_base=True, say=print, home=tmp_path)
    assert all(base_file(Path(found), index).samefile(base_file(store.received, index)) for index in (0, 1))


def test_the_digest_of_a_base_that_the_run_does_not_share_gives_no_access(starter):
    run, tensors, folder = starter
    gated = dataclasses.replace(run, base_digests=[])
    swarm = Swarm(MODEL, ada=shelf_of(gated, tensors, folder / "model"))
    assert all(swarm.refuses(kind, run.base_digests[0]) for kind in (MODEL, TEXT, "state", "delivery"))


def test_only_the_listed_text_is_given_and_only_while_it_is_not_withheld(tmp_path):
    run, store = share_numbered(tmp_path, 300)
    is_withheld = AsyncMock(return_value=False)
    swarm = Swarm(TEXT, ada=TextShelf(store, is_withheld))

    async def fetch():
        fetcher = TextFetcher(swarm, warn=pytest.fail)
        fetcher.limit_bytes = 10**9
        copy = await fetcher.fetch_manifest(tmp_path / "copy", run.text_digest)
        fetching = asyncio.ensure_future(fetcher.run_forever(copy, max_bytes=lambda: 10**9))
        while not copy.is_complete and not fetching.done():
            await asyncio.sleep(0.01)
        fetching.cancel()
        return copy

    assert asyncio.run(fetch()).num_present == store.num_present
    write_chunk(store.folder, b"a row of my own")
    assert swarm.refuses(TEXT, hashlib.sha256(b"a row of my own").hexdigest())
    is_withheld.return_value = True
    assert swarm.refuses(TEXT, run.text_digest) and swarm.refuses(TEXT, next(iter(store.chunks)))

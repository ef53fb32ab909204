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
from swarm.data.shared.cleaned_chunks import ChunkCleaner
from swarm.data.text.tokenizer_files import tokenizer_folder
from swarm.errors import PeerRefused, StateError
from swarm.home.run_store import RunStore
from swarm.inference.swarm_download import fetch_model
from swarm.network.wire.keys import Keypair
from swarm.peer.join.kept_model import has_base_digest
from swarm.peer.join.model_files import MODEL
from swarm.peer.join.model_sharing import ModelObjectSource, ModelReceiver
from swarm.peer.join.run_folder import FROM_PEERS, resolve_base_folder
from swarm.shared_data.text_exchange import TEXT, TextFetcher, TextObjectSource
from swarm.store import chunks, garbage, inputs, pull, server
from swarm.store.server import Server
from swarm.train.held_model import build_held_model
from tests.buses import warning_bus
from tests.features import tensors_of
from tests.unit.data.shared.support import share_numbered
from tests.unit.inference.support import adapted, make_run
from tests.unit.store.support import flip_bit, object_names


class Swarm:
    """The network of a newcomer, in which each other peer has one object source."""

    def __init__(self, kind, **object_sources):
        self.endpoint = self.directory = self
        self.calls = Counter()
        self._handlers = {peer_id: {} for peer_id in object_sources}
        for peer_id, object_source in object_sources.items():
            self._registering = self._handlers[peer_id]
            Server(self).share(kind, object_source)

    def register_handler(self, method, handler, *, rate):
        self._registering[method] = handler

    def online(self):
        """The first peer is asked first, as the only holder."""
        text = SimpleNamespace(chunks=1)
        pairs = zip(self._handlers, [lambda fragment: True, lambda fragment: False], strict=False)
        return {one: SimpleNamespace(role="trainer", has_base=has, tip=has, text=text) for one, has in pairs}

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


def object_source_of(run, tensors, folder):
    return ModelObjectSource(run, tensors, base=str(folder), store=RunStore(folder.parent))


def base_file(folder, run, index):
    return inputs.base_file(RunStore(folder).objects, run, index)


def fetch(run, swarm, folder, **options):
    said = []
    asyncio.run(ModelReceiver(run, swarm, RunStore(folder), say=said.append, **options).fetch(range(run.fragments)))
    return said


def receive(run, swarm, folder):
    said = fetch(run, swarm, folder)
    assert all(has_base_digest(base_file(folder, run, index), one) for index, one in enumerate(run.base_digests))
    assert not [name for name in object_names(folder) if name.startswith(("partial-", "lease-"))]
    return said


@pytest.fixture
def ada(starter):
    run, tensors, folder = starter
    return object_source_of(run, tensors, folder / "model")


@pytest.fixture
def bob(starter, ada, tmp_path):
    """A peer that has received the base, and has none of it in memory."""
    receive(starter[0], Swarm(MODEL, ada=ada), tmp_path / "bob")
    return object_source_of(starter[0], lambda fragment: {}, RunStore(tmp_path / "bob").objects)


def test_a_base_in_memory_arrives_as_files_and_is_passed_on_from_them(starter, bob, tmp_path):
    receive(starter[0], Swarm(MODEL, bob=bob), tmp_path / "eve")
    first, second = (
        [base_file(tmp_path / name, starter[0], i).read_bytes() for i in (0, 1)] for name in ("bob", "eve")
    )
    assert first == second


def test_a_tokenizer_arrives_as_an_object_and_is_passed_on(starter, tmp_path):
    run, tensors, folder = starter
    object_source = object_source_of(run, tensors, folder / "model")
    run = dataclasses.replace(run, tokenizer="./on-another-machine")
    for name in "bob", "eve":
        receive(run, Swarm(MODEL, ada=object_source), tmp_path / name)
        objects = RunStore(tmp_path / name).objects
        assert tokenizer_folder(run, str(objects)) == objects / f"tokenizer-{run.tokenizer_digest}"
        object_source = object_source_of(run, tensors, objects)


def test_a_model_in_a_folder_named_objects_is_the_users_own(starter, tmp_path):
    assert not inputs.is_received(str(shutil.copytree(starter[2] / "model", tmp_path / "objects")))


def test_a_byte_that_is_damaged_at_one_sender_costs_one_chunk(starter, ada, bob, tmp_path):
    run = starter[0]
    flip_bit(base_file(tmp_path / "bob", run, 1))
    swarm = Swarm(MODEL, bob=bob, ada=ada)
    assert any("does not match" in text for text in receive(run, swarm, tmp_path / "eve"))
    assert swarm.calls["bob", "chunk"] > 1 and swarm.calls["ada", "chunk"] == 1


@pytest.mark.parametrize("position", [0, 20, -1])
def test_a_byte_that_is_damaged_in_a_stored_base_costs_one_chunk(starter, ada, bob, tmp_path, position):
    run, folder = starter[0], tmp_path / "bob"
    flip_bit(file := base_file(folder, run, 1), position)
    damaged = file.read_bytes()
    fetch(run, Swarm(MODEL), folder)
    assert file.read_bytes() == damaged, "it may be the only copy"
    with pytest.raises(StateError, match="is damaged"):
        build_held_model(run, weights_from=str(file.parent))
    receive(run, swarm := Swarm(MODEL, ada=ada), folder)
    assert swarm.calls["ada", "chunk"] == 1


def test_an_interrupted_base_is_continued_after_a_restart(starter, ada, tmp_path):
    async def break_off(peer_id, method, header, **options):
        while header.get("index"):  # only the first chunk arrives
            if any(file.stat().st_size for file in tmp_path.glob("eve/objects/partial-*")):
                raise asyncio.CancelledError
            await asyncio.sleep(0.01)
        return await Swarm.call(first, peer_id, method, header, **options)

    run = starter[0]
    first, second, whole = (Swarm(MODEL, ada=ada) for _ in range(3))
    first.call = break_off
    with pytest.raises(asyncio.CancelledError):
        fetch(run, first, tmp_path / "eve")
    garbage.clear_unfinished(RunStore(tmp_path / "eve"))
    receive(run, second, tmp_path / "eve")
    receive(run, whole, tmp_path / "bob")
    assert second.calls["ada", "chunk"] == whole.calls["ada", "chunk"] - 1


def test_a_damaged_base_is_read_from_its_source_if_the_run_has_one(starter, bob, tmp_path):
    run, _, folder = starter
    flip_bit(file := base_file(tmp_path / "bob", run, 1))
    public = dataclasses.replace(run, model=dataclasses.replace(run.model, config=None, source=str(folder / "model")))
    assert list(build_held_model(public, weights_from=str(file.parent)).base_digests.values()) == run.base_digests


def test_a_base_from_peers_is_remembered(starter, tmp_path):
    model = dataclasses.replace(starter[0].model, config=None, source="a/b")
    run, store = dataclasses.replace(starter[0], model=model, tokenizer="a/b"), RunStore(tmp_path)
    found = [resolve_base_folder(run, store, base) for base in (None, FROM_PEERS, None)]
    assert found == [None, str(store.objects), str(store.objects)]


def test_a_wrong_byte_in_the_mailbox_costs_one_chunk(starter, ada, bob, tmp_path):
    async def from_mailbox(paths, what):
        for index in 0, 1:
            if path := paths.get(inputs.base_name(index)):
                shutil.copy(base_file(tmp_path / "bob", run, index), path)
        return True

    run = starter[0]
    flip_bit(base_file(tmp_path / "bob", run, 1))
    said = fetch(run, Swarm(MODEL), tmp_path, remote=SimpleNamespace(collect_base=from_mailbox))
    assert "in the mailbox does not match" in said[-1] and not base_file(tmp_path, run, 1).exists()
    receive(run, swarm := Swarm(MODEL, ada=ada), tmp_path)
    assert swarm.calls["ada", "chunk"] == 1


def test_a_command_does_not_download_a_base_that_its_home_folder_has(starter, ada, tmp_path):
    run, swarm = starter[0], Swarm(MODEL, ada=ada)
    store = RunStore.of(tmp_path, run.run_id)
    receive(run, swarm, store.folder)
    store.config.write(canonical_json(run))
    swarm.run = asyncio.run
    found = fetch_model(SimpleNamespace(run=run, network=swarm), None, with_base=True, say=print, home=tmp_path)
    assert all(base_file(Path(found).parent, run, i).samefile(base_file(store.folder, run, i)) for i in (0, 1))


def test_the_digest_of_a_base_that_the_run_does_not_share_gives_no_access(starter):
    run, tensors, folder = starter
    gated = dataclasses.replace(run, base_digests=[])
    swarm = Swarm(MODEL, ada=object_source_of(gated, tensors, folder / "model"))
    assert all(swarm.refuses(kind, run.base_digests[0]) for kind in (MODEL, TEXT, "state", "delivery"))


def test_only_the_listed_text_is_given_and_only_while_it_is_not_withheld(tmp_path):
    run, store = share_numbered(tmp_path, 300)
    is_withheld = AsyncMock(return_value=False)
    cleaner = ChunkCleaner(run, Keypair(bytes(32)))
    swarm = Swarm(TEXT, ada=TextObjectSource(store, cleaner, is_withheld))

    async def fetch_text():
        fetcher = TextFetcher(swarm, cleaner, bus=warning_bus(pytest.fail))
        fetcher.limit_bytes = 10**9
        copy = await fetcher.fetch_manifest(tmp_path / "copy", run.text_digest)
        fetching = asyncio.ensure_future(fetcher.run_forever(copy, max_bytes=lambda: 10**9))
        while not copy.is_complete and not fetching.done():
            await asyncio.sleep(0.01)
        fetching.cancel()
        return copy

    assert asyncio.run(fetch_text()).num_present == store.num_present
    write_chunk(store.folder, b"a row of my own")
    assert swarm.refuses(TEXT, hashlib.sha256(b"a row of my own").hexdigest())
    is_withheld.return_value = True
    assert swarm.refuses(TEXT, run.text_digest) and swarm.refuses(TEXT, next(iter(store.chunks)))

"""A checkpoint from another peer is taken whole or not at all."""

import asyncio
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest
import torch

from simulators.faults.storage import OpenObjectSource
from swarm.averaging.state.global_state import GlobalState
from swarm.config import DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.errors import DiskFull, PeerRefused, StateError, SwarmError
from swarm.home.run_store import RunStore
from swarm.mailbox.remote_store import RunCipher
from swarm.mailbox.run_box import RunBox
from swarm.mailbox.run_mailbox import RunMailbox
from swarm.mailbox.snapshot import RunSnapshot
from swarm.mailbox.store import piece_id
from swarm.peer.result import delivery
from swarm.store import garbage
from swarm.store.chunks import CHUNK_BYTES
from swarm.store.garbage import open_objects
from swarm.store.model_bundle import DamagedCheckpoint, adopt, listed_objects, object_blobs, pack
from swarm.store.model_offer import StateProgress
from swarm.store.models import stored_progress
from tests.unit.store.support import file_of, flip_bit, newest_of, object_names, write_weights
from tests.unit.store.test_faults import happens

RUN = RunConfig("a", ModelConfig(source="a/b"), DataConfig(files=["a"]), train=TrainConfig(total_tokens=1000))


def make_store(folder, tokens, trainer):
    store = RunStore(folder)
    write_weights(store.checkpoints, RUN, tokens, trainer=trainer * 30)
    write_weights(store.best, RUN, tokens // 2)
    for file in (store.validation, store.scorecard, store.result, store.names):
        file.write(json.dumps({trainer: str(tokens)}))
    return store


def content_of(store):
    folders = [store.checkpoints, store.best, store.left_histories]
    files = [*store.folder.glob("*.json"), *(file for folder in folders for file in folder.glob("[0-9]*/*"))]
    return {file.relative_to(store.folder): file.read_bytes() for file in files}


@pytest.fixture
def store(tmp_path):
    return make_store(tmp_path / "own", 400, "A")


@pytest.fixture
def friend(tmp_path):
    return make_store(tmp_path / "friend", 1000, "B")


def hand_over(friend, store, run=RUN):
    """Returns a bundle whose objects are in `store`, as after their download."""
    bundle = pack(friend, run, newest_of(friend, run).checkpoint, with_scores=True)
    objects = open_objects(store)
    listed = listed_objects(store, bundle)
    objects.lease("download", listed.values())
    for name, blob in object_blobs(friend, bundle).items():
        objects.path(listed[name]).write_bytes(blob[:])
    return bundle


@pytest.fixture
def bundle(friend, store):
    return hand_over(friend, store)


def test_the_store_imports_neither_torch_nor_pydantic():
    program = "import sys, swarm.store.model_bundle; print({'torch', 'pydantic'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "set()\n"


@pytest.mark.parametrize("with_scores", [True, False])
def test_weights_and_scores_are_replaced_and_the_old_model_is_kept(store, bundle, with_scores):
    old = newest_of(store, RUN).states[0].path.read_bytes()
    adopted = adopt(store, bundle, RUN, with_scores=with_scores)
    assert stored_progress(store, RUN).is_final and not store.result.exists()
    assert adopted.lost_tokens == 400 and file_of(adopted.kept).read_bytes() == old
    assert store.names.read_dict() == {"A": "400", "B": "1000"}
    assert list(store.validation.read_dict()) == list(store.scorecard.read_dict()) == ["B" if with_scores else "A"]
    assert [path.name for path in store.best.iterdir()] == ["000002" if with_scores else "000001"]


@pytest.mark.nightly
@pytest.mark.parametrize("result", [None, b"{}"])
def test_a_kill_at_any_file_operation_leaves_the_old_or_the_new_state(store, bundle, tmp_path, monkeypatch, result):
    monkeypatch.setattr("swarm.store.checkpoints.time", Mock(time=lambda: 2e9))  # A manifest has its date.
    outcomes = []
    for operation in itertools.count():
        copy = RunStore(shutil.copytree(store.folder, tmp_path / str(operation)))
        killed, _ = happens("kill", operation, copy, lambda one, _: adopt(one, bundle, RUN, result=result), [], None)
        outcomes.append(content_of(copy))
        if not killed:
            break
    assert stored_progress(copy, RUN).is_final
    assert [state for state, _ in itertools.groupby(outcomes)] == [content_of(store), outcomes[-1]]
    assert outcomes.count(outcomes[0]) > 20 and outcomes.count(outcomes[-1]) > 20


def replace_with_another_model(store, bundle, group):
    other = RunStore(store.folder.with_name("other"))
    write_weights(other.checkpoints, RUN, 1000, numel=5)
    bundle[f"{group}/manifest.json"] = hand_over(other, store)["checkpoint/manifest.json"]


def first_file(store, bundle, group):
    return open_objects(store).path(listed_objects(store, bundle)[f"{group}/fragment-000.safetensors"])


@pytest.mark.slow_repeats
@pytest.mark.parametrize("group", ["checkpoint", "best"])
@pytest.mark.parametrize(
    "damage",
    [
        lambda *given: flip_bit(first_file(*given)),
        lambda *given: os.truncate(first_file(*given), 20),
        lambda *given: first_file(*given).unlink(),
        lambda store, bundle, group: bundle.update({f"{group}/manifest.json": b"[]"}),
        replace_with_another_model,
    ],
)
def test_a_damaged_checkpoint_changes_nothing(store, bundle, group, damage):
    before = content_of(store)
    damage(store, bundle, group)
    with pytest.raises(DamagedCheckpoint):
        adopt(store, bundle, RUN)
    assert content_of(store) == before


def test_names_in_a_bundle_lead_to_no_other_file(store, bundle):
    adopt(store, bundle | {"checkpoint/../../../../outside": b"x", "best/fragment-000.safetensors": b"x"}, RUN)
    assert not list(store.folder.parent.rglob("outside")) and not list(store.best.rglob("*.safetensors"))


class Member:
    """The link to a member. `fault(method, answer)` may change an answer, or raise."""

    def __init__(self, store, fault=lambda method, answer: answer):
        self.object_source = OpenObjectSource(store, RUN)
        self.fault = fault
        self.calls = Counter()

    async def call(self, peer_id, method, header, **_):
        answer = self.fault(method, await getattr(self.object_source, method)(Mock(waiting_bytes=0), header))
        self.calls[method] += 1
        return answer

    def deliver(self, store):
        return asyncio.run(delivery.fetch_further_state(self, "ada", RUN, store, ticket=""))


@pytest.fixture
def large(tmp_path, monkeypatch):
    """A member whose model has 4 chunks in each file, and its owner."""
    monkeypatch.setattr(delivery.Membership, "admit", lambda *_: "")
    stores = RunStore(tmp_path / "member"), RunStore(tmp_path / "owner")
    for store, tokens in zip(stores, (900, 400), strict=True):
        write_weights(store.checkpoints, RUN, tokens, numel=7 * CHUNK_BYTES // 8)
    return stores


WHOLE = 1 + 4 * RUN.fragments
"""The chunks of the bundle and of its objects"""


def test_a_byte_that_is_damaged_at_the_member_costs_one_chunk(large):
    friend, store = large
    file = newest_of(friend, RUN).states[-1].path

    def damage_after_the_first_offer(method, answer):
        if (method, member.calls["refs"]) == ("refs", 0) or (method, member.calls["chunk"]) == ("chunk", WHOLE - 1):
            flip_bit(file)
        return answer

    member = Member(friend, damage_after_the_first_offer)
    assert "900 tokens" in member.deliver(store) and stored_progress(store, RUN).tokens == 900
    assert member.calls["chunk"] == WHOLE + 2, "the parcel again, and the damaged chunk"
    assert not [name for name in object_names(store.folder) if not name.startswith("fragment-")]


def test_an_interrupted_delivery_is_finished_although_both_have_restarted_and_the_member_has_trained_on(large):
    friend, store = large

    def break_off(method, answer):
        if member.calls["chunk"] >= 3:
            raise PeerRefused("the member has gone")
        return answer

    member = Member(friend, break_off)
    with pytest.raises(SwarmError):
        member.deliver(store)
    offered = newest_of(friend, RUN).checkpoint.path
    write_weights(friend.checkpoints, RUN, 300, numel=7 * CHUNK_BYTES // 8)
    garbage.drop(friend, [offered])
    member = Member(friend)
    assert "900 tokens" in member.deliver(store) and member.calls["chunk"] == WHOLE - 3


def test_a_member_gives_only_the_objects_that_it_has_offered(large):
    friend, _ = large
    [older, *_] = newest_of(friend, RUN).checkpoint.digests
    write_weights(friend.checkpoints, RUN, 950, numel=7 * CHUNK_BYTES // 8)
    member = Member(friend)
    asyncio.run(member.call("ada", "refs", {"ticket": ""}))
    for method, digest in itertools.product(["manifest", "chunk"], [older, "../identity.key", ""]):
        with pytest.raises(PeerRefused):
            asyncio.run(member.call("ada", method, {"ticket": "", "digest": digest, "index": 0}))


@pytest.mark.parametrize("tokens", [400, 950])
def test_a_member_keeps_nothing_for_a_delivery_that_has_ended_or_is_not_wanted(large, tokens):
    friend, store = large
    write_weights(store.checkpoints, RUN, tokens, numel=7 * CHUNK_BYTES // 8)
    assert bool(Member(friend).deliver(store)) == (tokens < 900)
    assert not open_objects(friend).leases()


def test_an_unfinished_delivery_gives_way_on_a_full_disk_if_that_frees_anything(large):
    friend, _ = large
    asyncio.run(Member(friend).call("ada", "refs", {"ticket": ""}))
    assert not garbage.free_up(friend, 10**18) and open_objects(friend).leases()
    write_weights(friend.checkpoints, RUN, 950)
    assert garbage.has_room(friend, garbage.free_bytes(friend.folder) + CHUNK_BYTES)
    garbage.make_room(friend, 10**18)
    assert object_names(friend.folder) == sorted(state.path.name for state in newest_of(friend, RUN).states)


@pytest.mark.parametrize(("error", "tokens"), [(DiskFull("full"), 950), (StateError("damaged"), 900)])
def test_a_member_that_cannot_save_delivers_its_newest_intact_weights(large, error, tokens):
    friend, store = large
    weights = torch.arange(7 * CHUNK_BYTES // 8, dtype=torch.float32)
    states = [GlobalState(index, 2, 950, weights + index, (), credit={"A" * 30: 950}) for index in range(RUN.fragments)]
    member = Member(friend)
    member.object_source._peer = Mock(write_checkpoint=Mock(side_effect=error), averager=Mock(states=lambda: states))
    member.object_source._home.last_run_id = RUN.run_id
    assert f"{tokens} tokens" in member.deliver(store) and stored_progress(store, RUN).tokens == tokens


def test_a_bundle_that_is_not_the_offered_one_is_refused(large):
    def name_another_bundle(method, answer):
        if method == "refs":
            [(digest, content)] = (blobs := member.object_source._in_memory[RUN.run_id]).items()
            blobs[digest] = content.replace(b'"stream": {}', b'"stream":{ }')
        return answer

    member = Member(large[0], name_another_bundle)
    with pytest.raises(SwarmError, match="does not match its digest"):
        member.deliver(large[1])


@pytest.mark.parametrize("folder", ["from-member", "mailbox-state"])
def test_a_download_that_an_earlier_release_has_begun_is_continued(large, folder):
    friend, store = large
    (old := store.folder / "partial-files" / folder).mkdir(parents=True)
    first, second, *_ = (state.path.read_bytes() for state in newest_of(friend, RUN).states)
    for key, content in enumerate([first, second[: 2 * CHUNK_BYTES], b"{}"]):
        (old / (str(key) * 64)).write_bytes(content)
    garbage.clear_unfinished(store)
    member = Member(friend)
    assert "900 tokens" in member.deliver(store) and member.calls["chunk"] == WHOLE - 6
    assert not old.parent.exists()


class Pieces:
    """A mailbox, as its client."""

    def __init__(self):
        self.pieces = {}
        self.reads = 0
        self.begin = self.reconnect = AsyncMock()

    async def claim(self, pieces):
        return self.pieces.keys() & pieces

    async def write(self, content):
        self.pieces[piece_id(content)] = content

    async def read(self, piece):
        self.reads += 1
        return self.pieces[piece]


def test_a_damaged_model_in_the_mailbox_is_replaced_and_a_good_one_collected(store, friend):
    def collect(blobs):
        files = asyncio.run(box.upload(blobs))
        box.snapshot = RunSnapshot(ticket="", config="", progress=StateProgress(tokens=1000), files=files)
        return asyncio.run(mailbox.collect(RUN, with_files=True, text_bytes=0))

    bundle = pack(friend, RUN, newest_of(friend, RUN).checkpoint, with_scores=True)
    blobs = bundle | object_blobs(friend, bundle)
    name = "checkpoint/fragment-000.safetensors"
    store.mailbox_found.write("")
    mailbox = RunMailbox(Mock(membership=Mock(ticket="")), store, print)
    box = mailbox._box = RunBox(Pieces(), RunCipher(bytes(16), RUN.run_id), Mock(), Mock())
    assert not collect(blobs | {name: blobs[name][:-1] + b"x"}) and "damaged" in mailbox.problem
    assert asyncio.run(mailbox._upload(RUN, is_last=False)).progress.tokens == 400
    assert collect(blobs) and stored_progress(store, RUN).is_final
    assert not any(b"__metadata__" in piece for piece in box.client.pieces.values())


def test_a_damaged_byte_in_a_download_from_the_mailbox_costs_one_piece(tmp_path):
    box = RunBox(Pieces(), RunCipher(bytes(16), RUN.run_id), Mock(), Mock())
    content = random.Random(0).randbytes(3 * 2**20)
    [file] = asyncio.run(box.upload({"model/base": content})).values()
    (tmp_path / "base").write_bytes(b"x" + content[1:] + b"of a longer file")
    asyncio.run(box.download({tmp_path / "base": file}))
    assert (tmp_path / "base").read_bytes() == content and box.client.reads == 1


def test_what_cannot_fit_is_refused_before_the_first_byte(large, monkeypatch):
    friend, store = large
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: CHUNK_BYTES)
    member = Member(friend)
    with pytest.raises(DiskFull):
        member.deliver(store)
    assert member.calls["chunk"] == 1, "only the parcel"

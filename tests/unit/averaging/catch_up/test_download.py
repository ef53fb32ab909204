"""Downloads of state: from several donors at once, from those that die or lie, and from none at all.

The donors are real; what carries their answers is a loop in this process, so that each can fail at a chosen chunk.
"""

import asyncio
import dataclasses
import weakref
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from swarm.averaging.catch_up import download as module
from swarm.averaging.catch_up.backlog import Lag
from swarm.averaging.catch_up.donor import IDLE_S, MAX_SNAPSHOTS, RESUME_S, Donor
from swarm.averaging.catch_up.download import StateDownload, StateShape, ask_offer, download
from swarm.averaging.catch_up.transfer import Transfer, repair_file
from swarm.averaging.commits.request_windows import RequestWindows
from swarm.averaging.context import RoundContext
from swarm.averaging.state import contributor_history
from swarm.averaging.state.contributor_history import HistoryEntry
from swarm.averaging.state.control import ControlState
from swarm.averaging.state.global_state import STATE_CHUNK_BYTES, GlobalState, Manifest, stored_state
from swarm.averaging.state.saved_states import SavedStates
from swarm.averaging.state.state_store import StateStore
from swarm.checkpoint.checkpoint import Checkpoint, write_checkpoint
from swarm.checkpoint.state_io import SavedFiles
from swarm.errors import BadMessage, NetworkError, PeerGone, PeerRefused, StateError
from swarm.events import Bus
from swarm.home.run_store import RunStore
from swarm.host.hardware.retention import FILE_RETENTION
from swarm.host.spool import DiskSpool
from swarm.network.wire.keys import Keypair
from swarm.store.garbage import open_objects
from swarm.store.objects import Objects
from swarm.store.pull import InFile
from swarm.train.boundary import Boundary
from tests.unit.store.support import file_of, object_names, read_states

NUMEL = 3 * STATE_CHUNK_BYTES // 4 + 100


def state_of(version: int = 7, seed: int = 0, numel: int = NUMEL) -> GlobalState:
    generator = torch.Generator().manual_seed(seed)
    weights, momentum = (torch.randn(numel, generator=generator) for _ in range(2))
    return GlobalState(1, version, version * 100, weights, (momentum,))


Wanted = tuple[StateShape, str]


def wanted_of(state: GlobalState, **shape: int) -> Wanted:
    return dataclasses.replace(StateShape.of(state), **shape), state.digest


Answer = tuple[dict[str, Any], bytes]
Fault = Callable[[str, dict[str, Any], Answer], Answer]


class Wire:
    """What `download` needs of an endpoint. `faults[peer]` may change an answer, or raise."""

    def __init__(self, donors: dict[str, Donor], faults: dict[str, Fault] | None = None) -> None:
        self.donors, self.faults = donors, faults or {}
        self.chunks: Counter[str] = Counter()
        self.in_flight: Counter[str] = Counter()
        self.most_in_flight = 0

    async def call(
        self,
        peer_id: str,
        method: str,
        header: dict[str, Any] | None = None,
        body: bytes = b"",
        *,
        deadline_s: float,
        max_answer: int = 0,
    ) -> tuple[dict[str, Any], bytes]:
        assert header is not None and deadline_s > 0
        self.in_flight[peer_id] += method == "chunk"
        self.most_in_flight = max(self.most_in_flight, self.in_flight[peer_id])
        try:
            await asyncio.sleep(0)  # others have their turn, as on a network
            if peer_id not in self.donors:
                raise PeerGone("cannot reach it")
            donor = self.donors[peer_id]
            if method == "manifest":
                answer = donor.manifest(header.get("digest"))
            elif method == "credit":
                answer = {"credit": donor.state(header["digest"]).credit}, b""
            else:
                answer = {}, await donor.chunk(header["digest"], header["index"])
            if peer_id in self.faults:
                answer = self.faults[peer_id](method, header, answer)
            if len(answer[1]) > max_answer:
                raise BadMessage("an answer that is too long")
            if method == "chunk":
                self.chunks[peer_id] += 1
            return answer
        finally:
            self.in_flight[peer_id] -= method == "chunk"


def fetch(wire: Wire, wanted: Wanted, donors: list[str], **more: Any) -> GlobalState:
    async def run() -> GlobalState:
        return await asyncio.wait_for(download(wire, *wanted, donors, **more), 20)  # type: ignore[arg-type]

    return asyncio.run(run())


def donor_of(*states: GlobalState, clock: Callable[[], float] = lambda: 0.0) -> Donor:
    return Donor(lambda: states, clock)


def donor_on_disk(folder, states, now=(0.0,), **options) -> Donor:
    donor = Donor(lambda: states, lambda: now[0], SavedFiles(open_objects(RunStore(folder), **options)))
    donor.resume(1)
    return donor


def same_bits(one: GlobalState, other: GlobalState) -> bool:
    tensors = zip((one.weights, *one.buffers), (other.weights, *other.buffers), strict=True)
    return one.digest == other.digest and all(a[:].numpy().tobytes() == b[:].numpy().tobytes() for a, b in tensors)


def dying_after(chunks: int) -> Fault:
    left = [chunks]

    def fault(method: str, header: dict[str, Any], answer: Answer) -> Answer:
        if method == "chunk":
            left[0] -= 1
            if left[0] < 0:
                raise PeerGone("the link ended")
        return answer

    return fault


def lying(method: str, header: dict[str, Any], answer: Answer) -> Answer:
    return (answer[0], bytes([answer[1][0] ^ 1]) + answer[1][1:]) if method == "chunk" else answer


def test_chunks_are_checked_with_the_hash_that_the_state_names() -> None:
    state = dataclasses.replace(state_of(), control=ControlState(chunk_hash="blake3"))
    wire = Wire({name: donor_of(state) for name in "ab"}, {"a": lying})
    assert same_bits(fetch(wire, wanted_of(state), ["a", "b"]), state) and wire.chunks["a"]


@pytest.mark.parametrize("names", ["a", "ab", "abcde"])
def test_the_state_arrives_bit_for_bit(names: str) -> None:
    state, seen = state_of(), []
    wire = Wire({name: donor_of(state) for name in names})
    got = fetch(wire, wanted_of(state), list(names), on_progress=lambda done, total: seen.append((done, total)))
    assert same_bits(got, state) and (got.fragment, got.version, got.tokens) == (1, 7, 700)
    assert sorted(done for done, _ in seen) == list(range(1, state.num_chunks + 1))
    assert {total for _, total in seen} == {state.num_chunks}
    assert sum(wire.chunks.values()) == state.num_chunks, "no chunk is fetched twice"
    assert wire.most_in_flight <= module.CHUNKS_IN_FLIGHT


def test_credit_comes_with_the_state_and_no_single_donor_can_change_it() -> None:
    ada, bob = (Keypair(bytes([i]) * 32).peer_id for i in range(1, 3))
    state = dataclasses.replace(state_of(), credit={ada: 600, bob: 100})

    def boasting(method: str, header: dict[str, Any], answer: Answer) -> Answer:
        return ({"credit": {bob: 700}}, b"") if method == "credit" else answer

    def refusing(method: str, header: dict[str, Any], answer: Answer) -> Answer:
        if method == "credit":
            raise PeerRefused("that state is gone")
        return answer

    donors = {name: donor_of(state_of(8), state) for name in "abc"}
    assert fetch(Wire(donors), wanted_of(state), list("abc")).credit == state.credit
    assert fetch(Wire(donors, {"a": boasting}), wanted_of(state), list("abc")).credit == state.credit
    refused = Wire(donors, dict.fromkeys("abc", refusing))
    assert fetch(refused, wanted_of(state), list("abc")).credit == {"others": 700}
    donors |= {name: donor_of(state_of(8)) for name in "xyz"}
    assert fetch(Wire(donors), wanted_of(state), list("xyza")).credit == state.credit, "three have moved on"


def test_several_donors_share_the_work() -> None:
    state = state_of(numel=20 * STATE_CHUNK_BYTES // 4)
    wire = Wire({name: donor_of(state) for name in "abc"})
    assert same_bits(fetch(wire, wanted_of(state), list("abc")), state)
    assert min(wire.chunks[name] for name in "abc") >= 5


@pytest.mark.parametrize("survives", [0, 1, 3])
def test_a_donor_that_dies_midway_is_made_good_by_another(survives: int) -> None:
    state = state_of()
    wire = Wire({"a": donor_of(state), "b": donor_of(state)}, {"a": dying_after(survives)})
    assert same_bits(fetch(wire, wanted_of(state), ["a", "b"]), state)
    assert wire.chunks["b"] == state.num_chunks - survives


def test_a_donor_that_lies_is_dropped() -> None:
    state = state_of()
    wire = Wire({"liar": donor_of(state), "b": donor_of(state)}, {"liar": lying})
    assert same_bits(fetch(wire, wanted_of(state), ["liar", "b"]), state)
    assert wire.chunks["liar"] <= module.CHUNKS_IN_FLIGHT, "it is asked for no more after the first lie"


@pytest.mark.parametrize("change", [lambda data: data[:-1], lambda data: data + b"x", lambda data: b""])
def test_chunks_of_a_wrong_length_are_lies(change: Callable[[bytes], bytes]) -> None:
    def fault(method: str, header: dict[str, Any], answer: Answer) -> Answer:
        return (answer[0], change(answer[1])) if method == "chunk" else answer

    state = state_of()
    wire = Wire({"a": donor_of(state), "b": donor_of(state)}, {"a": fault})
    assert same_bits(fetch(wire, wanted_of(state), ["a", "b"]), state)


def test_a_donor_without_that_version_is_passed_over() -> None:
    state = state_of()
    wire = Wire({"old": donor_of(state_of(6)), "gone": donor_of(state), "b": donor_of(state)})
    del wire.donors["gone"]
    assert same_bits(fetch(wire, wanted_of(state), ["old", "gone", "b"]), state)


def test_when_all_donors_die_it_says_how_much_is_missing() -> None:
    state = state_of()
    wire = Wire({"a": donor_of(state), "b": donor_of(state)}, {"a": dying_after(1), "b": dying_after(2)})
    with pytest.raises(StateError, match=f"{state.num_chunks - 3} of {state.num_chunks} chunks are missing"):
        fetch(wire, wanted_of(state), ["a", "b"])


@pytest.mark.parametrize("donors", [[], ["nobody"], ["other"]])
def test_when_nobody_has_it_there_is_an_error(donors: list[str]) -> None:
    state = state_of()
    with pytest.raises(StateError, match="no peer sent the manifest"):
        fetch(Wire({"other": donor_of(state_of(8))}), wanted_of(state), donors)


def manifest_fault(change: Callable[[dict[str, Any], bytes], Answer]) -> Fault:
    def fault(method: str, header: dict[str, Any], answer: Answer) -> Answer:
        return change(*answer) if method == "manifest" else answer

    return fault


@pytest.mark.parametrize(
    "change",
    [
        lambda header, hashes: ({**header, "version": 8}, hashes),
        lambda header, hashes: ({**header, "tokens": 701}, hashes),
        lambda header, hashes: ({"version": 7}, hashes),
        lambda header, hashes: ({**header, "version": -7}, hashes),
        lambda header, hashes: ({**header, "version": "7"}, hashes),
        lambda header, hashes: ({**header, "version": 2**64}, hashes),
        lambda header, hashes: ({**header, "tokens": 10**400}, hashes),
        lambda header, hashes: (header, hashes[:-32]),
        lambda header, hashes: (header, hashes[:-1] + b"x"),
        lambda header, hashes: (header, hashes[32:64] + hashes[:32] + hashes[64:]),
        lambda header, hashes: (header, b""),
    ],
)
def test_a_manifest_that_does_not_match_the_digest_is_refused(change: Any) -> None:
    """Before any chunk is asked for; and the next donor's is taken."""
    state = state_of()
    wire = Wire({"a": donor_of(state)}, {"a": manifest_fault(change)})
    with pytest.raises(StateError, match="no peer sent the manifest"):
        fetch(wire, wanted_of(state), ["a"])
    assert not wire.chunks
    wire = Wire({"a": donor_of(state), "b": donor_of(state)}, {"a": manifest_fault(change)})
    assert same_bits(fetch(wire, wanted_of(state), ["a", "b"]), state)


@pytest.mark.parametrize(("version", "field"), [(1, "version"), (0, "version"), (0, "tokens")])
def test_boolean_version_is_refused(version: int, field: str) -> None:
    """It equals 1 and hashes to the same digest, but nothing can be done with it afterwards."""
    state = dataclasses.replace(state_of(numel=256), version=version)
    fault = manifest_fault(lambda header, hashes: ({**header, field: bool(header[field])}, hashes))
    with pytest.raises(StateError, match="no peer sent the manifest"):
        fetch(Wire({"a": donor_of(state)}, {"a": fault}), wanted_of(state), ["a"])


def test_a_shape_other_than_the_run_configs_is_refused() -> None:
    state = state_of()
    same_chunks = wanted_of(state, numel=STATE_CHUNK_BYTES)
    with pytest.raises(StateError, match="2 of 8 chunks are missing"):
        fetch(Wire({"a": donor_of(state)}), same_chunks, ["a"])
    with pytest.raises(StateError, match="no peer sent the manifest"):
        fetch(Wire({"a": donor_of(state)}), wanted_of(state, numel=STATE_CHUNK_BYTES // 4), ["a"])


ROLL = tuple(
    HistoryEntry(peer_id, 7, 100 + number, 5_000)
    for number, peer_id in enumerate(sorted(Keypair(bytes([i]) * 32).peer_id for i in range(1, 65)))
)


def test_contributor_history_is_downloaded_with_the_state() -> None:
    """The newcomer's next outer step depends on it, as everybody's does."""
    state = dataclasses.replace(state_of(), contributor_history=ROLL)
    wire = Wire({"a": donor_of(state), "b": donor_of(state)})
    assert fetch(wire, wanted_of(state), ["a", "b"]).contributor_history == ROLL
    tip = asyncio.run(module.ask_offer(wire, "a", StateShape.of(state))).manifest.tip
    assert tip.digest == state.digest


@pytest.mark.parametrize(
    "lie",
    [
        [],
        contributor_history.to_json(ROLL[:-1]),
        [{**vars(ROLL[0]), "trained": 1}],
        contributor_history.to_json(ROLL) * 3,
        "x",
        None,
        [[[]]],
    ],
)
def test_donor_with_a_wrong_contributor_history_is_skipped(lie: object) -> None:
    state = dataclasses.replace(state_of(), contributor_history=ROLL)

    def liar(method: str, header: dict[str, Any], answer: Answer) -> Answer:
        return ({**answer[0], "roll": lie}, answer[1]) if method == "manifest" else answer

    wire = Wire({"a": donor_of(state), "b": donor_of(state)}, {"a": liar})
    assert fetch(wire, wanted_of(state), ["a", "b"]).contributor_history == ROLL
    with pytest.raises(StateError, match="no peer sent the manifest"):
        fetch(Wire({"a": donor_of(state)}, {"a": liar}), wanted_of(state), ["a"])


@pytest.mark.parametrize(
    ("damage", "fetched_again"),
    [(lambda data: data, 0), (lambda data: b"xxxx" + data[4:], 1), (lambda data: data[:100], 3)],
)
def test_interrupted_download_resumes_with_the_undamaged_chunks(tmp_path, damage, fetched_again):
    state = state_of()
    shape = StateShape.of(state)

    async def fetch_to(partial, wire):
        transfer = await StateDownload.begin(wire, shape, state.digest, ["a"])
        await transfer.fetch(partial, ["a"], RequestWindows(), lambda done, total: None)
        return await transfer.load(partial)

    partial = InFile.at(tmp_path / "partial")
    with pytest.raises(StateError):
        asyncio.run(fetch_to(partial, Wire({"a": donor_of(state)}, {"a": dying_after(3)})))
    [file] = tmp_path.iterdir()
    file.write_bytes(damage(file.read_bytes()))
    wire = Wire({"a": donor_of(state)})
    assert same_bits(asyncio.run(fetch_to(InFile.at(file), wire)), state)
    assert wire.chunks["a"] == state.num_chunks - 3 + fetched_again


@pytest.mark.parametrize(("version", "kept_chunks"), [(7, 3), (8, 0)], ids=["same state", "another state"])
def test_a_new_process_keeps_the_chunks_that_belong_to_its_state(tmp_path, make_run, keys, version, kept_chunks):
    async def transfer_of(state, wire):
        shape = StateShape.of(state)
        context = RoundContext(
            make_run(), keys[0], wire, wire, Boundary(), Bus(print), saved=SavedStates(Objects(DiskSpool(tmp_path)))
        )
        transfer = Transfer(context, Lag(shape, None, 0.0), ["a"], uses_disk=True)
        await transfer.begin(await ask_offer(wire, "a", shape, digest=state.digest), is_exact=True)
        await transfer.fetch(lambda done, total: None)
        return await transfer.load()

    first = state_of(7)
    with pytest.raises(StateError):
        asyncio.run(transfer_of(first, Wire({"a": donor_of(first)}, {"a": dying_after(3)})))
    state = state_of(version)
    wire = Wire({"a": donor_of(state)})
    assert asyncio.run(transfer_of(state, wire)).digest == state.digest
    assert wire.chunks["a"] == state.num_chunks - kept_chunks
    assert len(list(tmp_path.glob("partial-*"))) == 1


def test_outdated_snapshot_is_served_from_disk_until_it_expires(tmp_path):
    now, states = [0.0], [state_of(7)]
    donor = donor_on_disk(tmp_path, states, now)
    wanted, weights = wanted_of(states[0]), weakref.ref(states[0].weights)
    asyncio.run(donor.chunk(wanted[1], 0))
    assert not donor.is_untidy(), "the newest state is in memory anyway"
    states[:] = [state_of(8, seed=1)]
    now[0] += 0.9 * RESUME_S
    asyncio.run(donor.tidy())
    assert weights() is None
    assert same_bits(fetch(Wire({"a": donor}), wanted, ["a"]), state_of(7))
    now[0] += 1.1 * RESUME_S
    asyncio.run(donor.tidy())
    assert not object_names(tmp_path)
    with pytest.raises(PeerRefused, match="no longer has that version"):
        asyncio.run(donor.chunk(wanted[1], 0))


def test_donor_with_too_many_snapshots_offers_the_newest_of_them(tmp_path):
    now, states = [0.0], []
    donor = donor_on_disk(tmp_path, states, now)
    for version in range(1, MAX_SNAPSHOTS + 3):
        states[:] = [state_of(version, numel=256)]
        asyncio.run(donor.chunk(None, 0))
        asyncio.run(donor.tidy())
    assert len(list(tmp_path.glob("objects/fragment-*"))) == MAX_SNAPSHOTS
    assert donor.manifest(None)[0]["snapshot"]["version"] == MAX_SNAPSHOTS
    now[0] += 1.1 * IDLE_S
    assert "snapshot" not in donor.manifest(None)[0], "an idle one has made room"


def test_snapshot_leaves_the_reserved_disk_space_free(tmp_path):
    states = [state_of(7, numel=256)]
    donor = donor_on_disk(tmp_path, states, reserved_bytes=2**60)
    donor.keep(digest := states[0].digest)
    states[:] = [state_of(8, numel=256)]
    with pytest.raises(OSError, match="nearly full"):
        asyncio.run(donor.tidy())
    with pytest.raises(PeerRefused):
        asyncio.run(donor.chunk(digest, 0))
    assert not object_names(tmp_path)


def test_request_without_a_version_keeps_the_newest() -> None:
    states = [state_of(numel=256)]
    donor = Donor(lambda: states, lambda: 0.0)
    assert donor.manifest(None) == donor.manifest(states.pop().digest)


@pytest.mark.parametrize("digest", [5, {}, [], "x", "0" * 64])
def test_a_donor_refuses_what_it_does_not_have(digest: object) -> None:
    with pytest.raises(NetworkError):
        donor_of(state_of(numel=256)).manifest(digest)


@pytest.mark.parametrize("index", [-1, 2, 10**9, None, "0", 0.0, [0]])
def test_a_donor_refuses_chunks_that_do_not_exist(index: object) -> None:
    state = state_of(numel=256)
    with pytest.raises(BadMessage, match="no such chunk"):
        asyncio.run(donor_of(state).chunk(state.digest, index))


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_snapshot_survives_a_restart_and_shares_the_file_of_a_checkpoint(tmp_path, has_checkpoint):
    old = state_of(7)
    states = [old]
    if has_checkpoint:
        write_checkpoint(RunStore(tmp_path), Checkpoint(states), num_fragments=2)
    donor = donor_on_disk(tmp_path, states)
    donor.keep(old.digest)
    states[:] = [state_of(8, seed=1)]
    asyncio.run(donor.tidy())
    [file] = tmp_path.glob("objects/fragment-*")
    donor = donor_on_disk(tmp_path, states)
    asyncio.run(donor.open(old.digest))
    assert same_bits(fetch(Wire({"a": donor}), wanted_of(old), ["a"]), old)
    for user in "ab":
        donor.keep(old.digest, user)
    for user, stays in [("a", True), ("stranger", True), ("b", False)]:
        donor.release(old.digest, user)
        asyncio.run(donor.tidy())
        assert file.exists() == (stays or has_checkpoint)


def test_finished_download_becomes_a_checkpoint_without_a_copy(tmp_path):
    state = state_of()
    store = RunStore(tmp_path)
    saved = SavedFiles(open_objects(store))
    file = asyncio.run(saved.begin_download(1, Manifest.of(state).tip))

    async def fetch_to_file():
        transfer = await StateDownload.begin(Wire({"a": donor_of(state)}), StateShape.of(state), state.digest, ["a"])
        await transfer.fetch(file, ["a"], RequestWindows(), lambda done, total: None)
        return await transfer.load(file)

    loaded = asyncio.run(fetch_to_file())
    assert saved.tips(1) == []
    downloaded = (store.objects / file.name).stat().st_ino
    saved.complete(file, loaded)
    assert same_bits(saved.open(state, state.digest), state)
    path = write_checkpoint(store, Checkpoint([loaded]), num_fragments=2)
    asyncio.run(saved.end_download(1))
    assert file_of(path, 1).stat().st_ino == downloaded and len(object_names(tmp_path)) == 1
    assert same_bits(read_states(path, {1: NUMEL}, num_fragments=2, num_buffers=1)[0], state)


@pytest.mark.parametrize("in_files", [False, True])
def test_beyond_the_write_budget_only_a_snapshot_that_takes_memory_is_saved(tmp_path, monkeypatch, in_files):
    monkeypatch.setattr("swarm.host.hardware.write_budget.ALL_WRITES.allows", lambda num_bytes: False)
    old = state_of()
    states = [old.with_vectors(stored_state(1, old.vectors).vectors) if in_files else old]
    donor = donor_on_disk(tmp_path, states)
    donor.keep(old.digest, "a")
    states[0] = dataclasses.replace(old, version=old.version + 1)
    asyncio.run(donor.tidy())
    assert any(tmp_path.rglob("fragment-*")) != in_files
    assert same_bits(fetch(Wire({"a": donor}), wanted_of(old), ["a"]), old)


def test_an_export_fetches_no_momentum_and_keeps_the_digest():
    state = state_of()
    wire = Wire({"a": donor_of(state)})
    found = fetch(wire, wanted_of(state), ["a"], with_buffers=False)
    assert torch.equal(found.weights, state.weights) and (found.digest, found.buffers) == (state.digest, ())
    assert wire.chunks["a"] == state.num_chunks // 2


@pytest.mark.parametrize("with_buffers", [False, True])
def test_a_download_to_a_spool_continues_elsewhere_and_then_needs_no_donor(tmp_path, with_buffers):
    state = state_of()
    options = {"file": InFile.at(tmp_path / "partial"), "with_buffers": with_buffers}
    with pytest.raises(StateError):
        fetch(Wire({"a": donor_of(state)}, {"a": dying_after(2)}), wanted_of(state), ["a"], **options)
    wire = Wire({"b": donor_of(state)})
    fetch(wire, wanted_of(state), ["b"], **options)
    assert wire.chunks["b"] == state.num_chunks // (2 - with_buffers) - 2
    found = fetch(Wire({}), wanted_of(state), [], **options)
    assert torch.equal(found.weights[:], state.weights) and found.digest == state.digest
    newer = state_of(version=8, seed=1)
    assert fetch(Wire({"a": donor_of(newer)}), wanted_of(newer), ["a"], **options).digest == newer.digest


@pytest.mark.parametrize(("donated", "is_repaired"), [(7, True), (8, False)])
def test_a_damaged_checkpoint_costs_one_chunk_if_a_friend_has_that_version(tmp_path, donated, is_repaired):
    store = RunStore(tmp_path)
    path = write_checkpoint(store, Checkpoint([state_of()]), num_fragments=2)
    [state] = read_states(path, {1: NUMEL}, num_fragments=2, num_buffers=1, store=StateStore(FILE_RETENTION))
    with file_of(path, 1).open("r+b") as file:
        file.seek(-8, 2)
        file.write(b"junk")
    stored_state(0, [torch.ones(1)]).weights[:]  # displaces the window that this thread has last read
    with pytest.raises(OSError, match="safetensors is damaged"):
        state.buffers[0][:]
    wire = Wire({"a": donor_of(state_of(donated))})
    saved = SavedFiles(open_objects(store))
    context = SimpleNamespace(saved=saved, endpoint=wire, windows=RequestWindows(), emit=print)
    assert asyncio.run(repair_file(context, state, ["a"])) == is_repaired != state.has_damaged_files
    assert wire.chunks["a"] == is_repaired
    assert not is_repaired or same_bits(state, state_of())

"""A state comes back from its file bit for bit, or not at all; and others' readers can read the file."""

import dataclasses
import json
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from swarm.averaging.state import contributor_history
from swarm.averaging.state.agreement import UpdateAgreement
from swarm.averaging.state.contributor_history import MAX_ENTRIES, HistoryEntry
from swarm.averaging.state.control import AddedText, AppliedChanges, Changes, ControlState
from swarm.averaging.state.credit import MAX_LISTED, OTHERS
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.roster import Roster, Seat
from swarm.checkpoint import state_io as state_file
from swarm.errors import HomeError
from swarm.home.entries import UNREADABLE
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Tip
from swarm.store.garbage import free_bytes
from swarm.store.state_file import StoredState, file_bytes

NUMEL = 512


def some_state(*, fragment: int = 3, version: int = 42, numel: int = NUMEL, num_buffers: int = 1) -> GlobalState:
    generator = torch.Generator().manual_seed(version)
    weights, *buffers = (torch.randn(numel, generator=generator) for _ in range(1 + num_buffers))
    return GlobalState(fragment, version, version * 1000, weights, tuple(buffers))


def tip_of(state: GlobalState) -> Tip:
    return Tip(version=state.version, digest=state.digest, tokens=state.tokens)


def read(path: Path, state: GlobalState) -> GlobalState:
    return state_file.read_state(StoredState.read(path), numel=state.weights.numel(), num_buffers=len(state.buffers))


def read_tip(path: Path) -> tuple[int, Tip]:
    stored = StoredState.read(path)
    return stored.fragment, stored.tip


def header_of(state: GlobalState) -> dict[str, str]:
    return {key: str(getattr(state, key)) for key in ("fragment", "version", "tokens", "digest")}


@pytest.mark.parametrize("num_buffers", [0, 1, 2])
def test_a_state_comes_back_bit_for_bit(tmp_path: Path, num_buffers: int) -> None:
    state, path = some_state(num_buffers=num_buffers), tmp_path / "state.safetensors"
    state_file.write_state(path, state)
    StoredState.read(path).verify()
    again = read(path, state)
    assert again.digest == state.digest and (again.fragment, again.version, again.tokens) == (3, 42, 42000)
    pairs = zip([again.weights, *again.buffers], [state.weights, *state.buffers], strict=True)
    assert all(torch.equal(one, other) for one, other in pairs)
    assert path.stat().st_size <= file_bytes(NUMEL, num_buffers)


def test_a_state_is_verified_with_the_hash_that_it_names(tmp_path: Path) -> None:
    state = dataclasses.replace(some_state(), control=ControlState(chunk_hash="blake3"))
    state_file.write_state(tmp_path / "state", state)
    assert read(tmp_path / "state", state).chunk_hashes == state.chunk_hashes != some_state().chunk_hashes


def test_contributor_history_round_trips_and_is_verified(tmp_path: Path) -> None:
    names = sorted(Keypair(bytes([i]) * 32).peer_id for i in range(1, 129))
    listed = tuple(HistoryEntry(name, 2**40, 2**40, 10**15) for name in names)
    state, path = dataclasses.replace(some_state(), contributor_history=listed), tmp_path / "state.safetensors"
    state_file.write_state(path, state)
    again = read(path, state)
    assert again.contributor_history == listed and again.digest == state.digest
    assert read_tip(path) == (3, tip_of(state))
    assert path.stat().st_size <= file_bytes(NUMEL, 1)
    with safe_open(path, framework="pt") as file:
        assert json.loads(file.metadata()["roll"]) == contributor_history.to_json(listed)
    for text in ("[]", "[[", "null", "9" * 5000, json.dumps(contributor_history.to_json(listed[1:]))):
        tensors = {"weights": state.weights, "buffer-0": state.buffers[0]}
        save_file(tensors, path, metadata=header_of(state) | {"roll": text})
        with pytest.raises(UNREADABLE):
            read(path, state)


def test_credit_comes_back_and_the_longest_header_is_not_too_long(tmp_path: Path) -> None:
    names = [f"{'z' * 77}{number}".replace("0", "a") for number in range(111, 111 + MAX_LISTED)]
    credit = dict.fromkeys(names, 10**12) | {OTHERS: 10**15 - 10**12 * MAX_LISTED}
    listed = tuple(HistoryEntry(name, 2**40, 2**40, 10**12) for name in sorted(names)[:MAX_ENTRIES])
    tensors = torch.ones(3, NUMEL)
    state = GlobalState(3, 2**40, 10**15, tensors[0], (tensors[1], tensors[2]), listed, credit)
    path = tmp_path / "state.safetensors"
    state_file.write_state(path, state)
    assert read(path, state).credit == credit
    assert read_tip(path) == (3, tip_of(state)), "peers of release 025c8e6 read no more of it either"
    assert path.stat().st_size <= file_bytes(NUMEL, 2)


def test_the_header_has_room_for_a_full_roster_with_flags_and_amendments(tmp_path: Path) -> None:
    ids = sorted(Keypair(f"{number:32}".encode()).peer_id for number in range(MAX_LISTED))
    seats = [Seat(peer_id=one, rounds=10**5, was_active=True, speed=1e8 + 0.5, waited=1.2345) for one in ids[:64]]
    added = AddedText(digest="1" * 64, size=10**9, restart_tokens=10**11)
    changes = Changes(number=10**9, learning_rate=3e-4, total_tokens=10**12, added_text=added)
    averages = {one[-10:]: [-1000, 1000] for one in ids[:64]}
    control = ControlState(
        roster=Roster(seats=seats, seeds=["1" * 64] * 2, by_speed=True, tried=ids[:16]),
        amendments=[AppliedChanges(changes=changes, version=10**5, tokens=10**11)] * 24,
        agreement=UpdateAgreement(averages=averages, flagged=ids[:24], unconfirmed=dict.fromkeys(ids[:24], 10**10)),
    )
    listed = tuple(HistoryEntry(one, 10**5, 10**7, 10**10) for one in ids[:MAX_ENTRIES])
    credit = dict.fromkeys(ids, 10**10)
    state = GlobalState(
        3, 10**5, 400 * 10**10, *torch.ones(1, NUMEL), (*torch.ones(2, NUMEL),), listed, credit, control
    )
    state_file.write_state(path := tmp_path / "state.safetensors", state)
    assert state_file.read_control(StoredState.read(path)) == control and read(path, state).credit == credit


def test_credit_of_more_peers_than_the_header_has_room_for_comes_back(tmp_path: Path) -> None:
    credit = {f"{'z' * 48}{number}".replace("0", "a"): 9000 - number for number in range(1000, 3000)}
    tensors = torch.ones(3, NUMEL)
    state = GlobalState(3, 1, sum(credit.values()), tensors[0], (tensors[1], tensors[2]), (), credit)
    state_file.write_state(path := tmp_path / "state.safetensors", state)
    assert read(path, state).credit == credit and read_tip(path) == (3, tip_of(state))


@pytest.mark.parametrize("said", [None, "{", "[]", '{"others": 7}'])
def test_credit_of_a_file_without_a_valid_table_begins_with_the_contributor_history(
    tmp_path: Path, said: str | None
) -> None:
    name = Keypair(bytes(32)).peer_id
    listed = (HistoryEntry(name, 42, 100, 3000),)
    state, path = dataclasses.replace(some_state(), contributor_history=listed), tmp_path / "state.safetensors"
    metadata = {"roll": json.dumps(contributor_history.to_json(listed)), **({"credit": said} if said else {})}
    save_file({"weights": state.weights, "buffer-0": state.buffers[0]}, path, metadata=header_of(state) | metadata)
    assert read(path, state).credit == {name: 3000, OTHERS: 39000}


def test_a_damaged_credit_table_is_not_believed(tmp_path: Path) -> None:
    ada, bob = (Keypair(bytes([number]) * 32).peer_id for number in (1, 2))
    state = dataclasses.replace(some_state(), credit={ada: 30_000, bob: 12_000})
    state_file.write_state(path := tmp_path / "state.safetensors", state)
    path.write_bytes(path.read_bytes().replace(ada.encode(), bob[:-1].encode() + b"2"))
    assert read(path, state).credit == {OTHERS: 42_000}


def test_a_damaged_file_is_written_again_and_an_intact_one_is_not(tmp_path: Path) -> None:
    state_file.write_state(path := tmp_path / "state.safetensors", state := some_state())
    written = path.stat().st_ino
    state_file.write_state(path, state)
    assert path.stat().st_ino == written
    path.write_bytes(path.read_bytes()[:-4] + b"flip")
    state_file.write_state(path, state)
    assert read(path, state).digest == state.digest


def test_other_programs_read_the_file_and_what_it_says_of_itself(tmp_path: Path) -> None:
    state, path = some_state(), tmp_path / "state.safetensors"
    state_file.write_state(path, state)
    tensors = load_file(path)
    assert set(tensors) == {"weights", "buffer-0"} and torch.equal(tensors["weights"], state.weights)
    with safe_open(path, framework="pt") as file:
        said = file.metadata()
    assert said == {"fragment": "3", "version": "42", "tokens": "42000", "digest": state.digest}
    assert read_tip(path) == (3, tip_of(state))


def test_a_state_that_was_read_stays_what_it_was_when_its_file_is_replaced_or_gone(tmp_path: Path) -> None:
    """A spare is served while it is renewed, and a checkpoint's states outlive its folder."""
    state, path = some_state(), tmp_path / "state.safetensors"
    state_file.write_state(path, state)
    again = read(path, state)
    state_file.write_state(path, some_state(version=43))
    assert torch.equal(again.weights, state.weights)
    path.unlink()
    assert torch.equal(again.weights, state.weights) and torch.equal(again.buffers[0], state.buffers[0])


@settings(max_examples=60, deadline=None)
@given(st.data())
def test_no_flipped_bit_gets_through(tmp_path_factory: pytest.TempPathFactory, data: st.DataObject) -> None:
    state = some_state(numel=256)
    path = tmp_path_factory.mktemp("flip") / "state.safetensors"
    state_file.write_state(path, state)
    content = bytearray(path.read_bytes())
    position = data.draw(st.integers(0, len(content) - 1))
    content[position] ^= 1 << data.draw(st.integers(0, 7))
    path.write_bytes(bytes(content))
    try:
        again = read(path, state)
    except UNREADABLE:
        return
    assert torch.equal(again.weights, state.weights), "only what a file says of itself may be another"


@pytest.mark.parametrize("length", [0, 1, 7, 8, 100, 300, 2000])
def test_truncated_file_is_refused(tmp_path: Path, length: int) -> None:
    state, path = some_state(), tmp_path / "state.safetensors"
    state_file.write_state(path, state)
    path.write_bytes(path.read_bytes()[:length])
    with pytest.raises(UNREADABLE):
        read(path, state)


def test_wrong_shape_dtype_or_tip_is_refused(tmp_path: Path) -> None:
    state, path = some_state(), tmp_path / "state.safetensors"
    state_file.write_state(path, state)
    for numel, num_buffers in ((NUMEL - 1, 1), (NUMEL, 2)):
        with pytest.raises(ValueError):
            state_file.read_state(StoredState.read(path), numel=numel, num_buffers=num_buffers)
    for said in ({"digest": some_state(version=41).digest}, {"version": "43"}):
        save_file({"weights": state.weights, "buffer-0": state.buffers[0]}, path, metadata=header_of(state) | said)
        with pytest.raises(ValueError):
            read(path, state)
    halves = {"weights": state.weights.half(), "buffer-0": state.buffers[0].half()}
    save_file(halves, path, metadata=header_of(state))
    with pytest.raises(ValueError):
        read(path, state)
    with pytest.raises(FileNotFoundError):
        read(tmp_path / "none", state)


@pytest.mark.parametrize(
    "said",
    [
        None,
        {},
        {"fragment": "x"},
        {"fragment": "3", "version": "-1", "tokens": "1", "digest": "a" * 64},
        {"fragment": "3", "version": "1", "tokens": "1", "digest": "zz"},
        {"fragment": "3", "version": "1", "digest": "a"},
        {"fragment": "3", "version": "9" * 30, "tokens": "1", "digest": "a" * 64},
    ],
)
def test_a_file_that_does_not_say_what_it_is_is_refused(tmp_path: Path, said: object) -> None:
    path = tmp_path / "state.safetensors"
    text = json.dumps({"__metadata__": said}).encode()
    path.write_bytes(len(text).to_bytes(8, "little") + text)
    with pytest.raises(UNREADABLE):
        read_tip(path)
    path.write_bytes(b"\xff" * 100)
    with pytest.raises(UNREADABLE):
        read_tip(path)


def test_failed_write_keeps_the_old_file(tmp_path: Path) -> None:
    state, path = some_state(), tmp_path / "state.safetensors"
    state_file.write_state(path, state)
    with pytest.raises(HomeError, match="cannot write"):
        state_file.write_state(tmp_path / "no" / "folder", state)
    assert read(path, state).digest == state.digest and [p.name for p in tmp_path.iterdir()] == [path.name]


def test_free_bytes_are_positive(tmp_path: Path) -> None:
    assert free_bytes(tmp_path) > 0

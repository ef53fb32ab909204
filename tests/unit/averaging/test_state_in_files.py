"""Peers whose states are in files train with peers whose states are in memory, on a simulated clock."""

import asyncio
import errno
import struct
from dataclasses import replace
from unittest import mock

import pytest
import torch

from simulators.faults.peer import Peer
from simulators.faults.scenario import LAYOUTS, outcome_of
from simulators.faults.schedule import draw
from swarm.averaging.commits.result_log import ResultLog
from swarm.averaging.state import state_store, vectors
from swarm.averaging.state.global_state import initial_state, initial_state_from_parts
from swarm.averaging.state.state_store import StateStore
from swarm.checkpoint import autosave, checkpoint
from swarm.checkpoint.autosave import Autosave
from swarm.checkpoint.state_io import StateReader
from swarm.errors import HomeError, StateError
from swarm.events import Bus
from swarm.home.run_store import RunStore
from swarm.home.transaction import numbered_folders
from swarm.host.hardware.retention import BUFFERED_FILE_RETENTION, FILE_RETENTION, FULL_RETENTION, MINIMAL_RETENTION
from swarm.store import garbage
from swarm.store.state_file import StoredState
from tests.seeds import some
from tests.unit.averaging.live_swarm import applier_of, play_live, state_of, warnings_of
from tests.unit.store.support import file_of

FINE_TUNE = {"adaptive": True, "tokens_per_round": 400, "join": "invite"}
LOOKAHEAD = {**FINE_TUNE, "long_run": True, "lookahead": True, "bits": 1, "warm_steps": 0}
PLAIN = {"tokens_per_round": 800}
LEVELS = pytest.mark.parametrize("keep", [FULL_RETENTION, FILE_RETENTION], ids=["memory", "files"])


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    monkeypatch.setattr(vectors, "WINDOW_VALUES", 512)
    monkeypatch.setattr(vectors, "LONG_READ_WINDOWS", 1)
    monkeypatch.setattr(vectors, "SMALL_VALUES", 0)


@pytest.fixture
def no_autosave(monkeypatch):
    monkeypatch.setattr(Peer, "save", lambda peer: None)


def drift_of(peer):
    return applier_of(peer).ledger.unfinished().drift[:]


async def reach(peer, version):
    async with asyncio.timeout(100):
        while state_of(peer).version < version:
            await asyncio.sleep(1)


def save(peer, folder):
    Autosave(Bus(peer.events.append), store=StateStore(FILE_RETENTION)).write(
        RunStore(folder), peer.averager, dict, num_fragments=1
    )


def load(folder):
    store = StateStore(FILE_RETENTION)
    found = checkpoint.load_newest(RunStore(folder), StateReader({0: LAYOUTS[0].numel}, 0, store), num_fragments=1)
    return found.states[0]


@pytest.mark.nightly
@pytest.mark.parametrize("method", [PLAIN, FINE_TUNE, LOOKAHEAD], ids=["plain", "fine_tune", "lookahead"])
def test_all_levels_reach_the_same_state(method, monkeypatch):
    monkeypatch.setattr("swarm.averaging.state.state_store.ROUND_BUFFER_BYTES", 100)

    async def scenario(swarm):
        peers = [swarm.add(keep=keep) for keep in (FILE_RETENTION, MINIMAL_RETENTION, FULL_RETENTION)]
        await asyncio.sleep(20)
        peers.append(swarm.add(keep=replace(BUFFERED_FILE_RETENTION, cached_share=2.0)))
        await asyncio.sleep(20)
        state = await swarm.settle()
        assert state.credit.keys() == {peer.id for peer in peers}
        assert [state_of(peer).source is not None for peer in peers] == [True, False, False, True]
        assert all(drift_of(peer).norm() < 8 * peer.learns[0].norm() for peer in peers)
        assert not any(map(warnings_of, peers))

    play_live(scenario, **method)


@pytest.mark.nightly(after=1)
@LEVELS
def test_lookahead_trains_ahead_of_the_global_weights(keep):
    async def scenario(swarm):
        peer, *_ = [swarm.add(keep=keep) for _ in range(3)]
        await asyncio.sleep(20)
        state = state_of(peer)
        ledger = applier_of(peer).ledger
        ledger.discard_drift()
        ledger.write_pending_updates()
        weights, momentum = (dict(LAYOUTS[0].views(vector))["0.matrix"] for vector in state.vectors)
        assert momentum.any() and peer.parameters["0.matrix"].equal(weights - momentum / 2)

    play_live(scenario, **LOOKAHEAD)


@pytest.mark.nightly(after=1)
@LEVELS
@pytest.mark.parametrize("value", [torch.nan, torch.inf, 1e35])
def test_a_drift_that_cannot_be_encoded_is_discarded_with_a_warning(keep, value):
    async def scenario(swarm):
        peer = swarm.add(keep=keep)
        await asyncio.sleep(2)
        peer.parameters["0.matrix"][-1, -1] = value
        await asyncio.sleep(30)
        assert state_of(peer).version >= 2 and drift_of(peer).abs().max() < 1
        assert applier_of(peer).ledger.num_discards == 1
        assert ["not finite" in text for text in warnings_of(peer)] == [True]

    play_live(scenario, **PLAIN)


@pytest.mark.nightly(after=1)
@LEVELS
def test_all_of_a_drift_that_is_always_left_out_is_discarded(keep):
    async def scenario(swarm):
        *_, peer = [swarm.add(keep=keep) for _ in range(3)]
        await asyncio.sleep(20)
        noise = 4 * torch.randn(peer.parameters["0.matrix"].shape, generator=torch.Generator().manual_seed(0))
        peer.parameters["0.matrix"] += noise
        async with asyncio.timeout(100):
            while not any("is discarded" in text for text in warnings_of(peer)):
                await asyncio.sleep(1)
        assert drift_of(peer).norm() < 0.05 * noise.norm()

    play_live(scenario, **LOOKAHEAD)


def test_a_checkpoint_replaces_the_results_and_is_written_once(tmp_path, no_autosave, monkeypatch):
    monkeypatch.setattr(autosave, "MAX_APPENDED_ROUNDS", 3)

    async def scenario(swarm):
        peer = swarm.add(keep=FILE_RETENTION)
        await reach(peer, 3)
        saving = Autosave(Bus(print), store=StateStore(FILE_RETENTION))
        state = state_of(peer)
        weights = state.weights[:]
        results = peer.disk.spool.sizes("result-")
        assert state.source.num_steps == state.version == 3 and saving.is_due(peer.averager)
        save(peer, tmp_path)
        save(peer, tmp_path)
        assert state.source.num_steps == 0 and not saving.is_due(peer.averager)
        first, second = map(file_of, tmp_path.glob("checkpoints/*"))
        assert first == second and load(tmp_path).digest == state.digest
        await reach(peer, 4)
        assert results and results.keys().isdisjoint(peer.disk.spool.sizes("result-"))
        first.unlink()
        assert state.weights[:].equal(weights)

    play_live(scenario, **PLAIN)


def test_a_full_disk_loses_neither_a_version_nor_the_drift(tmp_path, no_autosave, monkeypatch):
    def fail(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    async def scenario(swarm):
        peer = swarm.add(keep=FILE_RETENTION)
        await reach(peer, 1)
        save(peer, tmp_path)
        stored = state_of(peer).digest
        await reach(peer, 2)
        write = peer.disk.spool.write
        for prefix in ("scratch-", "result-", "commit-"):
            with monkeypatch.context() as patch:
                patch.setattr(
                    peer.disk.spool, "write", lambda name, data, at=prefix: (fail if at in name else write)(name, data)
                )
                await asyncio.sleep(15)
        for target, replacement in ((f"{garbage.__name__}.free_bytes", lambda folder: 0), ("os.fsync", fail)):
            with monkeypatch.context() as patch:
                patch.setattr(target, replacement)
                with pytest.raises(HomeError, match="was not written"):
                    save(peer, tmp_path)
        assert state_of(peer).version == 2 and load(tmp_path).digest == stored
        assert sum("No space left" in text and "rounds" in text for text in warnings_of(peer)) == 1
        await reach(peer, 3)
        state = await swarm.settle()
        learned = swarm._around.starts[0].weights - state.weights[:] + drift_of(peer)
        assert state.tokens == 100 * peer.steps[0]
        torch.testing.assert_close(learned, peer.steps[0] * peer.learns[0], atol=0.02, rtol=0)

    play_live(scenario, **PLAIN)


@pytest.mark.nightly
@pytest.mark.parametrize("damaged", ["checkpoint", "result"])
def test_a_damaged_file_is_noticed_and_the_state_downloaded(tmp_path, no_autosave, damaged):
    async def scenario(swarm):
        *_, peer = [swarm.add(keep=keep) for keep in (FULL_RETENTION, FULL_RETENTION, FILE_RETENTION)]
        await asyncio.sleep(12)
        save(peer, tmp_path)
        await asyncio.sleep(8)
        if damaged == "checkpoint":
            with next(tmp_path.glob("*/*.safetensors")).open("r+b") as file:
                file.seek(-1024, 2)
                file.write(b"\1\2")
        else:
            for name, size in peer.disk.spool.sizes("result-").items():
                peer.disk.spool.write(name, b"\1\2", size - 8)
        with pytest.raises(StateError):
            save(peer, tmp_path)
        assert any("was not written" in text and "damaged" in text for text in warnings_of(peer))
        assert len(numbered_folders(tmp_path / "checkpoints")) == 1
        await asyncio.sleep(30)
        await swarm.settle()
        assert any("changed on disk" in text for text in warnings_of(peer))

    play_live(scenario, **PLAIN)


@pytest.mark.nightly
@pytest.mark.parametrize("damaged_peer", [0, 1])
def test_rounds_of_two_peers_go_on_if_damage_is_found_outside_a_commit(tmp_path, no_autosave, damaged_peer):
    async def scenario(swarm):
        peers = [swarm.add(keep=FILE_RETENTION if number == damaged_peer else FULL_RETENTION) for number in range(2)]
        peer = peers[damaged_peer]
        await reach(peer, 2)
        save(peer, tmp_path)
        await reach(peer, 3)
        with next(tmp_path.glob("*/*.safetensors")).open("r+b") as file:
            file.seek(-1024, 2)
            file.write(b"\1\2")
        with pytest.raises(StateError):
            save(peer, tmp_path)
        assert state_of(peer).has_damaged_files
        await asyncio.sleep(1)
        assert peer.averager.abstains() == [0], "or the other peer would have no majority, and no newer state to give"
        await asyncio.sleep(90)
        assert (await swarm.settle()).version > 5 and not state_of(peer).has_damaged_files

    play_live(scenario, **PLAIN)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("rounds_before", [0, 1])
@pytest.mark.parametrize("damage", [struct.pack("<f", 1e30), b"\1"], ids=["huge", "tiny"])
def test_damage_at_a_lone_peer_gets_no_valid_hash(tmp_path, no_autosave, rounds_before, damage):
    async def scenario(swarm):
        peer = swarm.add(keep=FILE_RETENTION)
        await reach(peer, 1)
        save(peer, tmp_path)
        intact = state_of(peer).digest
        await reach(peer, 2)
        save(peer, tmp_path)
        await reach(peer, 2 + rounds_before)
        path = file_of(max(tmp_path.glob("checkpoints/*")))
        with path.open("r+b") as file:
            file.seek(StoredState.read(path).spans[0].start + 4 * 600)
            file.write(damage)
        await asyncio.sleep(30)
        assert state_of(peer).version == 2 + rounds_before
        assert [text for text in warnings_of(peer) if f"{path} is damaged" in text and "intact checkpoint" in text]
        with pytest.raises(StateError):
            save(peer, tmp_path)
        assert len(numbered_folders(tmp_path / "checkpoints")) == 2 and load(tmp_path).digest == intact

    play_live(scenario, **PLAIN)


def test_space_that_is_freed_late_costs_no_second_checkpoint(tmp_path, monkeypatch):
    *saved, state = (initial_state(0, torch.full([2**12], float(number)), 1) for number in range(4))
    for one in saved:
        checkpoint.write_checkpoint(RunStore(tmp_path), checkpoint.Checkpoint([one]), num_fragments=1)
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: state.num_bytes // 2)
    autosave._require_room(RunStore(tmp_path), [state])
    assert len(numbered_folders(tmp_path / "checkpoints")) == 2


def test_older_checkpoints_give_way_to_the_results_of_the_next_rounds(tmp_path, no_autosave, monkeypatch):
    async def scenario(swarm):
        peer = swarm.add(keep=FILE_RETENTION)
        disk_bytes = 3.2 * state_of(peer).num_bytes

        def free_bytes(folder):
            files = {path.stat().st_ino for path in tmp_path.glob("*/*.safetensors")}
            return disk_bytes - len(files) * state_of(peer).num_bytes

        monkeypatch.setattr(garbage, "free_bytes", free_bytes)
        for version in (1, 2, 3):
            await reach(peer, version)
            save(peer, tmp_path)
        assert free_bytes(tmp_path) > state_of(peer).num_bytes and load(tmp_path).version == 3

    play_live(scenario, **PLAIN)


def test_a_lone_peer_does_not_wear_its_disk_with_rounds_by_the_clock(no_autosave, monkeypatch):
    """As for a model of 50 M parameters, whose rounds may be 100 s apart."""
    monkeypatch.setattr(state_store, "LONE_VALUES_PER_S", LAYOUTS[0].numel / 100)

    async def scenario(swarm):
        peer = swarm.add(keep=FILE_RETENTION)
        await asyncio.sleep(150)
        assert state_of(peer).version == 1

    play_live(scenario, tokens_per_round=10**6, max_round_s=10.0)


def test_initial_weights_are_stored_on_a_drive_that_cannot_inspect_a_deleted_file(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("os.fstat", mock.Mock(side_effect=FileNotFoundError))
        state = initial_state_from_parts(0, 1024, [(768, torch.full((256,), -1.0))], 1, folder=tmp_path)
    assert state.weights[:].tolist() == [0.0] * 768 + [-1.0] * 256


def test_results_on_disk_are_served_as_they_were_received(no_autosave):
    async def scenario(swarm):
        peer, other = [swarm.add(keep=keep) for keep in (FILE_RETENTION, FULL_RETENTION)]
        await asyncio.sleep(20)
        restarted = ResultLog(peer.disk.spool, 0, 10**6)
        for result in applier_of(peer).history.commit(1).results:
            assert await restarted.read(result.hash) == other.averager.context.results.get(result.hash)[:]

    play_live(scenario, **PLAIN)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("seed", some(range(3), always=1))
def test_invariants_hold_among_faults(seed):
    assert not outcome_of(replace(draw(seed), in_files=True)).problem

"""A resuming stage, a collector and an export keep their states as objects, each once."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from swarm.averaging.catch_up.download import StateShape
from swarm.averaging.context import RoundContext
from swarm.averaging.state.global_state import Manifest
from swarm.averaging.state.saved_states import SavedStates
from swarm.checkpoint.checkpoint import Checkpoint, write_checkpoint
from swarm.events import Bus
from swarm.home.run_store import RunStore
from swarm.host.spool import DiskSpool
from swarm.network.wire.keys import Keypair
from swarm.observer import Observer
from swarm.peer.join.restore import LocalWeights, restore_state
from swarm.peer.result.collector import Collector
from swarm.store import garbage
from swarm.store.objects import Objects
from swarm.store.references import spare_states
from swarm.train.boundary import Boundary
from tests.unit.averaging.catch_up.test_download import Wire, donor_of, state_of
from tests.unit.inference.support import make_run, moved
from tests.unit.store.support import add_spare, newest_of, object_names


@pytest.fixture
def lone(tmp_path):
    """A run of two fragments, its model, and the context of a peer that meets no other."""
    run, held = make_run(tmp_path / "run")
    network = Mock(alive=dict, silent=dict)
    return run, held, RoundContext(run, Keypair(bytes(32)), network, network, Boundary(), Bus(print))


def test_a_stage_resumes_from_an_older_checkpoint_and_keeps_its_other_fragment_as_a_copy(lone, tmp_path):
    _, held, context = lone
    store = RunStore(tmp_path / "store")
    first, second = (moved(state, tokens=100) for state in held.states.values())
    for states in [first, second], [second]:
        write_checkpoint(store, Checkpoint(states), num_fragments=2)
    weights = LocalWeights(held.all_fragments, dict(held.model.named_parameters()), {0: held.states[0]}, {0: True})
    network = SimpleNamespace(run=asyncio.run, peer_id=context.keypair.peer_id)
    restored = restore_state(weights, context, network, store, spare_disk=None, rebuilds=False)
    assert [state.digest for state in restored.averager.states()] == [first.digest]
    assert [spare.digest for spare in spare_states(store)] == [second.digest]
    assert len(object_names(store.folder)) == 2


def test_a_collector_lists_its_copies_in_a_checkpoint_without_writing_them_again(lone, tmp_path):
    run, held, context = lone
    store = RunStore(tmp_path / "store")
    write_checkpoint(store, Checkpoint(list(held.states.values()), {"rows": 3}), num_fragments=2)
    collector = asyncio.run(Collector.create(context, held.all_fragments, store))
    collector.restore()
    assert [spare.digest for spare in spare_states(store)] == run.initial_digests
    written = add_spare(store, newer := moved(held.states[1], tokens=100)).stat().st_ino
    collector.write_checkpoint()
    garbage.free_up(store, 1)
    model = newest_of(store, run)
    assert [state.digest for state in model.states] == [run.initial_digests[0], newer.digest]
    assert model.states[1].path.stat().st_ino == written and len(object_names(store.folder)) == 2
    assert model.checkpoint.manifest["stream"] == {"rows": 3}


def test_an_export_keeps_one_download_of_each_fragment(tmp_path):
    saved = SavedStates(Objects(DiskSpool(tmp_path)))
    for state in state_of(7), state_of(8, seed=1):
        observer = SimpleNamespace(
            _network=SimpleNamespace(endpoint=Wire({"a": donor_of(state)})),
            _choose=AsyncMock(return_value=(Manifest.of(state).tip, ["a"])),
            _may_continue=AsyncMock(return_value=False),
        )
        found = asyncio.run(Observer._fetch(observer, StateShape.of(state), "", lambda *_: None, saved, False))
        assert found.weights[:].equal(state.weights)
        assert all(state.digest in path.name for path in tmp_path.iterdir())

"""From whom a peer of an open run takes a fragment when its own is damaged, or when it moves."""

import asyncio
from dataclasses import replace

import pytest

from simulators.simulated_swarm import play
from swarm.averaging.state.global_state import GlobalState
from tests.unit.averaging.partial import fragment_of, make_world


@pytest.mark.parametrize("is_colleague", [False, True])
def test_a_peer_that_is_known_from_other_fragments_is_believed(make_run, keys, no_threads, is_colleague):
    async def scenario():
        starter, other = make_world(make_run, keys, [(0,), (0, 1)], seed=1).peers.values()
        starter.averager._fragments.is_serving = other.averager._fragments.is_serving = True
        starter.averager.context.trusted = [starter.id]
        starter.averager.context.colleagues.add([other.id] * is_colleague)
        applier = fragment_of(starter, 0).applier
        applier.mark_damaged("have changed on disk")
        starter.hear(other.id, other.status())
        sources = starter.averager.synchronizer.sources
        assert sources.has_only_unknown_holders(1) is not is_colleague and not sources.has_only_unknown_holders(2)
        assert bool(sources.believed_tips(0)) is is_colleague, "otherwise it returns to an intact checkpoint"
        starter.start(tokens=0)
        other.start(tokens=0)
        await asyncio.sleep(10)
        assert applier.is_damaged is not is_colleague

    play(scenario())


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_friend_who_is_behind_is_asked_for_the_checkpoint(make_run, keys, no_threads, monkeypatch, has_checkpoint):
    """It cannot catch up, since a damaged state is not served."""
    repaired = []

    async def repair_file(context, state, donors):
        repaired.extend([state.digest] * has_checkpoint)
        return has_checkpoint

    async def scenario():
        ahead, behind = make_world(make_run, keys, [(0,), (0,)], seed=1).peers.values()
        fragment = fragment_of(ahead, 0)
        damaged = fragment.ledger.state = replace(fragment.ledger.state, version=1, tokens=500)
        is_damaged = property(lambda state: state is damaged and not repaired)
        monkeypatch.setattr(GlobalState, "has_damaged_files", is_damaged)
        ahead.averager.context.colleagues.add([behind.id])
        ahead.averager._fragments.is_serving = behind.averager._fragments.is_serving = True
        fragment.applier.mark_damaged("have changed on disk")
        ahead.hear(behind.id, behind.status())
        assert not ahead.averager.lacks_intact_copy()
        ahead.start(tokens=0)
        behind.start_beating()
        await asyncio.sleep(10)
        assert fragment.applier.is_damaged is ahead.averager.lacks_intact_copy() is not has_checkpoint

    monkeypatch.setattr("swarm.averaging.catch_up.state_sync.repair_file", repair_file)
    play(scenario())

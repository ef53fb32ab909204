"""A peer that waits for its company, or whose pass hangs, does not train."""

import asyncio

from simulators.simulated_swarm import play
from tests.unit.averaging.spares.test_rebuild import make_swarm


def test_returning_peer_keeps_its_work_out_of_rounds_and_leaves_without_waiting_for_one(make_run, keys):
    async def scenario():
        _, [peer] = make_swarm(make_run, keys, ((0, 1, 2),), seed=1)
        averager = peer.averager
        averager.context.awaited_company = "ada"
        peer._train(0)  # as if it had resumed with unfinished work
        await asyncio.sleep(60)
        assert "ada" in averager.awaited_state() and not averager.may_train()
        assert any(averager.pending()) and not any(state.version for state in averager.states())
        assert not await asyncio.wait_for(averager.wait_until_committed(deadline_s=600), 1)

    play(scenario())


def test_peer_whose_pass_hangs_does_not_count_as_training(make_run, keys):
    async def scenario():
        _, [peer] = make_swarm(make_run, keys, ((0, 1, 2),), seed=2)
        assert peer.averager.may_train()
        peer.averager.is_stuck = True
        assert not peer.averager.may_train()

    play(scenario())

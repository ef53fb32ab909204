"""A returning peer opens no round."""

import asyncio

from simulators.simulated_swarm import play
from swarm.averaging.gate import Reason
from tests.unit.averaging.spares.test_rebuild import make_swarm


def test_returning_peer_keeps_its_work_out_of_rounds_and_leaves_without_waiting_for_one(make_run, keys):
    async def scenario():
        _, [peer] = make_swarm(make_run, keys, ((0, 1, 2),), seed=1)
        averager = peer.averager
        averager.gate.hold(Reason.RETURNING)
        peer._train(0)  # as if it had resumed with unfinished work
        await asyncio.sleep(60)
        assert not averager.gate.may_serve()
        assert any(averager.pending()) and not any(state.version for state in averager.states())
        assert not await asyncio.wait_for(averager.wait_until_committed(deadline_s=600), 1)

    play(scenario())

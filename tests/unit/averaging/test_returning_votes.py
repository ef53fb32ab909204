"""A returning peer takes the work that it has missed, and lends its vote to no round before it has."""

import asyncio

import pytest

from swarm.averaging.gate import Reason
from swarm.averaging.spares.last_holders import LastHolders
from swarm.model.specs import FragmentSpec
from tests.unit.averaging.live_swarm import play_live, state_of


def holders_at(peer):
    specs = [FragmentSpec(index, (index, index + 1), ()) for index in range(2)]
    holders = LastHolders(peer.averager.context, specs, peer.averager._fragments, None)
    peer.process.begin(holders.poll_forever())
    return holders


def test_returning_peer_signs_no_round():
    async def scenario(swarm):
        owner, friend = await swarm.begin(2, seconds=10)
        proposal = owner.averager._fragments[0].rounds.opener._make_proposal([friend.id], [owner.id])
        member = friend.averager._fragments[0].rounds.member
        assert member.refuse_reason(proposal) is None
        friend.averager.gate.hold(Reason.RETURNING)
        assert member.refuse_reason(proposal) == "this peer waits for a newer model"

    play_live(scenario)


@pytest.mark.parametrize("is_known", [False, True])
def test_only_voter_follows_its_successor_on_its_return_if_it_knows_that_peer(is_known):
    async def scenario(swarm):
        [owner] = await swarm.begin(1, seconds=40)
        successor = swarm.add()
        successor.training = False
        await asyncio.sleep(10)
        owner.save()
        owner.kill()
        successor.training = True
        await asyncio.sleep(80)
        left_at = state_of(owner).tokens
        assert state_of(successor).tokens > left_at

        successor.process.frozen = True  # so that the owner does not meet it while it joins
        owner.disk.trusted |= {successor.id} if is_known else set()
        owner = swarm.restart(owner)
        owner.averager.gate.hold(Reason.RETURNING)
        await asyncio.sleep(10)
        successor.process.thaw()
        await asyncio.sleep(20)
        assert (state_of(owner).tokens > left_at) == is_known

    play_live(scenario)


@pytest.mark.parametrize("end", ["stop", "crash", "stop, return and crash"])
def test_vacancy_says_whether_its_holder_has_stopped_with_work_that_no_copy_has(end):
    async def scenario(swarm):
        first, second = swarm.add(holds=(0,)), swarm.add(holds=(1,))
        await asyncio.sleep(60)
        holders = holders_at(first)
        await asyncio.sleep(1)
        if "stop" in end:
            first.hear(second.id, second.status().model_copy(update={"leaving": True}))
            assert holders.known[1].left_with >= state_of(second).tokens > 0
        if "return" in end:
            await asyncio.sleep(5)
        second.kill()
        await asyncio.sleep(10)
        assert [(one.name, one.is_ahead) for one in holders.vacancies] == [(second.name, "stop" in end)]

    play_live(scenario, fragments=2)


def test_holder_that_is_level_with_the_last_one_succeeds_it_however_far_other_fragments_are():
    async def scenario(swarm):
        first = swarm.add(holds=(0,), tokens=1000)
        twins = {peer.id: peer for peer in (swarm.add(holds=(1,), every_s=2.0), swarm.add(holds=(1,), every_s=2.0))}
        await asyncio.sleep(60)
        holders = holders_at(first)
        await asyncio.sleep(1)
        twins.pop(holders.known[1].peer_id).kill()
        await asyncio.sleep(10)
        assert holders.known[1].peer_id in twins and not holders.awaited

    play_live(scenario, fragments=2)

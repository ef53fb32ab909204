"""An owner returns to a friend that has trained alone and has never contributed to the owner's state."""

import asyncio

import pytest

from tests.unit.averaging.live_swarm import applier_of, play_live, state_of

ONE_ROUND_S = 40


async def restart(swarm, owner):
    owner.save()
    owner.kill()
    await asyncio.sleep(ONE_ROUND_S)
    return swarm.restart(owner)


async def restart_offline(swarm, owner):
    swarm.network.cut({owner.id})
    owner = await restart(swarm, owner)
    await asyncio.sleep(8)
    swarm.network.heal()
    return owner


async def suspend(swarm, owner):
    swarm.network.cut({owner.id})
    owner.process.frozen = True
    await asyncio.sleep(ONE_ROUND_S)
    swarm.network.heal()
    owner.process.thaw()
    return owner


async def owner_and_idle_friend(swarm, *, rounds):
    owner, friend = swarm.add(), swarm.add()
    friend.training = False
    await asyncio.sleep(2 + rounds * ONE_ROUND_S)
    assert state_of(owner).version == rounds and friend.id not in state_of(owner).credit
    friend.training = True
    return owner, friend


@pytest.mark.slow_repeats
@pytest.mark.parametrize("rounds", [0, 1])
@pytest.mark.parametrize("absence", [restart, restart_offline, suspend])
@pytest.mark.parametrize("join", ["invite", "open"])
def test_the_owner_continues_from_an_invited_friend_but_not_from_a_stranger(join, absence, rounds):
    async def scenario(swarm):
        owner, friend = await owner_and_idle_friend(swarm, rounds=rounds)
        owner = await absence(swarm, owner)
        trained = state_of(friend)
        assert trained.version == rounds + 1
        await asyncio.sleep(10)
        assert applier_of(owner).history.includes(trained.version, trained.digest) is (join == "invite")

    play_live(scenario, join=join)


def test_the_owner_has_the_model_of_an_invited_friend_before_it_trains():
    async def scenario(swarm):
        owner, friend = await owner_and_idle_friend(swarm, rounds=0)
        owner = await restart(swarm, owner)
        while not owner.averager.is_serving:
            await asyncio.sleep(0.01)
        assert state_of(owner).digest == state_of(friend).digest and state_of(owner).version == 1

    play_live(scenario, join="invite")

"""Four peers in a made-up world that have met and have each learned something; nobody opens rounds by itself."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import torch

from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.commits.messages import Commit
from swarm.averaging.round.opener import Opener
from swarm.averaging.state.layout import FragmentLayout
from swarm.config import RunConfig
from swarm.network.wire.keys import Keypair

Scenario = Callable[[list[Peer]], Coroutine[Any, Any, None]]
RunScenario = Callable[[Scenario], None]


def play_four(run: RunConfig, layout: FragmentLayout, keys: list[Keypair], scenario: Scenario) -> None:
    """They have learned 100, 200, 300 and 400 tokens."""

    async def told() -> None:
        world = World(run, layout, seed=5)
        peers = [Peer(world, key) for key in keys[:4]]
        for number, peer in enumerate(peers, start=1):
            peer.averager._fragments.is_serving = True
            learn(peer, 0.1 * number, 100 * number)
        meet(peers)
        await scenario(peers)

    play(told())


def joined_through(founder: Peer) -> None:
    """A peer without a history follows only those in its join command."""
    for peer in founder.world.peers.values():
        peer.averager.context.trusted = {founder.id}


def learn(peer: Peer, value: float, tokens: int) -> None:
    with torch.no_grad():
        for parameter in peer.parameters.values():
            parameter.sub_(value)
    peer.trained += tokens
    peer.averager.trained(tokens)


def meet(peers: list[Peer]) -> None:
    for one in peers:
        for other in peers:
            if one is not other:
                other.hear(one.id, one.status())


def opener_of(peer: Peer) -> Opener:
    return peer.averager._fragments[0].rounds.opener


def stay_in_touch(peers: list[Peer]) -> None:
    """Who opens a round must be alive. Nobody acts on it, as on a heartbeat."""
    now = asyncio.get_running_loop().time()
    for peer in peers:
        peer.heard |= {other.id: (other.status(), now) for other in peers if other is not peer}


async def open_round(peers: list[Peer], reducers: list[Peer] | None = None) -> Commit | None:
    """By the first one, with the others. They have lost sight of all further peers, which would vote against it."""
    for peer in peers:
        peer.heard = {other.id: peer.heard[other.id] for other in peers if other.id in peer.heard}
    reducers = peers if reducers is None else reducers
    stay_in_touch(peers)
    return await opener_of(peers[0]).open([peer.id for peer in peers[1:]], [peer.id for peer in reducers])

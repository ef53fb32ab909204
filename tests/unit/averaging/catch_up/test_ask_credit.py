"""A peer with a part of the model learns from others who has trained the rest."""

from collections.abc import Callable
from typing import Any

import pytest

from simulators.simulated_swarm import Peer, play
from swarm.averaging.catch_up import ask_credit
from swarm.averaging.catch_up.ask_credit import SwarmCredit
from swarm.config import RunConfig
from swarm.errors import PeerRefused
from swarm.network.wire.keys import Keypair
from tests.unit.averaging.four_peers import meet
from tests.unit.averaging.partial import make_world


def test_the_holders_of_other_fragments_are_asked_now_and_then(
    make_run: Callable[..., RunConfig], keys: list[Keypair], monkeypatch: pytest.MonkeyPatch
) -> None:
    tables = {0: {keys[0].peer_id: 300}, 1: {keys[1].peer_id: 60}, 2: {keys[1].peer_id: 30, "others": 3}}
    asked: list[int] = []

    def answering(peer: Peer) -> Any:
        async def answer(link: Any, header: dict[str, Any], body: bytes) -> Any:
            asked.append(header["fragment"])
            if peer.id == keys[3].peer_id:
                raise PeerRefused("no such method")
            return {"credit": tables[header["fragment"]]}, b""

        return answer

    async def scenario() -> None:
        world = make_world(make_run, keys, seed=1)
        peers = list(world.peers.values())
        for peer in peers:
            peer.averager._fragments.is_serving = True
            peer.methods["credit"] = answering(peer)
        meet(peers)
        me: Any = peers[0]
        own = {index: tables[index] for index in me.averager.held()}
        credit = SwarmCredit(me, me, len(world.layouts))
        await credit.refresh(own)
        assert set(asked) == set(range(len(world.layouts))) - own.keys()
        assert credit.of_model(own) == {keys[0].peer_id: 100, keys[1].peer_id: 30, "others": 1}
        count = len(asked)
        await credit.refresh(own)
        assert len(asked) == count, "a moment later nobody is asked"
        monkeypatch.setattr(ask_credit, "ASK_AGAIN_S", 0.0)
        await credit.refresh(own)
        assert len(asked) == 2 * count

    play(scenario())

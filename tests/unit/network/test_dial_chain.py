"""The order in which the ways to reach a peer are tried."""

from unittest.mock import AsyncMock, MagicMock

import pytest

from swarm.errors import PeerGone
from swarm.network.nat.dial_chain import install_dial_chain
from swarm.network.nat.forwarded_links import ForwardedLinks
from swarm.network.nat.relayed_links import RelayedLinks
from tests.unit.network.link_support import run


@pytest.mark.parametrize(("direct", "expected"), [("direct", "direct"), (PeerGone("no route"), "forwarded")])
def test_a_forwarder_is_used_only_if_the_direct_dial_fails(direct, expected):
    async def test():
        endpoint = MagicMock(dial_directly=AsyncMock(side_effect=[direct]), direct_link=lambda peer_id: None)
        forwarded = ForwardedLinks(
            endpoint, MagicMock(), MagicMock(), MagicMock(find_forwarders=lambda *_: ["forwarder"])
        )
        forwarded._dial_through = AsyncMock(return_value="forwarded")
        install_dial_chain(endpoint, RelayedLinks(MagicMock(), MagicMock()), forwarded)
        assert await endpoint.dial("friend", []) == expected

    run(test)

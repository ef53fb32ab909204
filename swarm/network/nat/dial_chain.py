"""The ways to reach a peer, in the order in which they are tried: directly, through a forwarder, through a relay."""

from functools import partial

from swarm.network.nat.forwarded_links import ForwardedLinks
from swarm.network.nat.relayed_links import RelayedLinks
from swarm.network.transport.endpoint import Dial, Endpoint


def install_dial_chain(endpoint: Endpoint, relayed: RelayedLinks, forwarded: ForwardedLinks | None = None) -> None:
    """Let the endpoint dial directly, then through forwarders, and then through a relay. Each way wraps the ones before
    it and gives them a head start, since a dial through a router may hang."""
    dial: Dial = endpoint.dial_directly
    if forwarded is not None:
        dial = partial(forwarded.dial, dial)
    endpoint.dial = partial(relayed.dial, endpoint, dial)
    relayed.accept_for(endpoint)

"""All communication between peers. Only this package imports hivemind (its Kademlia DHT and its libp2p daemon)."""

from swarm.network.transport.without_torch import skip_hivemind_init

skip_hivemind_init()

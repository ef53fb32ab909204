"""All communication between peers. Only this package imports hivemind (its Kademlia DHT and its libp2p daemon)."""

"""The training text of a peer: opening it, and sharing it with other peers."""

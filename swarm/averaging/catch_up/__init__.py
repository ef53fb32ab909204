"""How a peer that is behind takes over the swarm's state. `tips.py` says which state to believe, `download.py` fetches
it, `reconcile.py` finds out which of this peer's contributions it includes, and `state_sync.py` ties them together.
A peer that is only a little behind applies the commits that it has missed (`replay.py`)."""

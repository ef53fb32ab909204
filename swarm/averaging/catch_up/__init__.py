"""How a peer that is behind takes over the swarm's state. `state_sync.py` ties the steps together.

`sources.py` and `tips.py` say which state to believe. `transfer.py` downloads it from the snapshots of `donor.py`, and
keeps the results of later rounds. `reconcile.py` finds out which of this peer's contributions the state includes, and
`replayer.py` applies the later commits. A peer that is only a little behind needs only this last step.
"""

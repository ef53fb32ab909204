"""Peers for which a run has no seat. `view.py` is what a peer knows of a fragment's roster, `notices.py` keeps that up
to date without the results of rounds, and `standby.py` decides whether the peer trains, follows or waits.
`surplus.py` makes that decision in a small swarm whose rounds a further trainer would only lengthen."""

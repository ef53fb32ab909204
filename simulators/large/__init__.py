"""A simulated swarm with more peers than seats, on the clock and network of `faults/`. `peer.py` is a real averager
with an uplink and a bounded directory, `surplus.py` stands in for thousands of waiting peers, `liars.py` has the lies,
and `swarm.py` runs them all."""

"""For programs that import these names from here, as in release 0.1."""

from simulators.forked import LOADED, Forked, peer

__all__ = ["LOADED", "Forked", "peer"]

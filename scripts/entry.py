"""For programs that import these names from here, as in release 0.1."""

from swarm.host.program import guarded, start

__all__ = ["guarded", "start"]

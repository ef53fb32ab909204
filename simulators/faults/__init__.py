"""A simulated swarm under faults: peers that crash, freeze and lose each other, checked after every step."""

"""How a peer enters a run: it finds the swarm, chooses the run, and restores its state."""

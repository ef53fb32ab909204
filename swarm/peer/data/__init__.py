"""The training text of a peer: which one it reads, and whether that fits the run."""

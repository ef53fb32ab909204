"""`swarm plan`: what a run needs, and how long it takes on given machines and lines."""

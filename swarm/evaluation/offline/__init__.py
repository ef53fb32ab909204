"""What `swarm evaluate` measures: a model on given rows and on benchmarks."""

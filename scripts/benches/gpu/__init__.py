"""Benchmarks on the stand-in GPU (swarm/testing/gpu), and on a real one."""

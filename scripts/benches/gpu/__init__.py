"""Benchmarks on the stand-in GPU (swarm/testing/gpu)."""

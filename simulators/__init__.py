"""Simulated swarms, faults and a hub on loopback, for tests and benchmarks. They are no part of the package."""

"""Benchmarks of peers whose layers take turns on the device."""

"""Benchmarks of peers that offload their layers."""

"""Which fragments each peer holds, chosen from the throughput of the stages."""

"""What a swarm is worth on a large corpus, in machines."""

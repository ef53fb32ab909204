"""The OpenAI-compatible server of `swarm serve`."""

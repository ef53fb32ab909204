"""Commands of `swarm`; `swarm/__main__.py` lists them."""

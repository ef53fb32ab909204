"""The Python API: `swarm.start` and `swarm.join`. See docs/python.md."""

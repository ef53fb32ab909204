"""Plans what a peer holds, in which memory mode, and how much disk space that takes. Begin with `planner.py`."""

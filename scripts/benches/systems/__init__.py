"""Comparisons with other systems: hivemind and torchft in a loop of one's own, and the cost of a relay."""

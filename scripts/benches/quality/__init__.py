"""Simulated training in lock-step, liars, and checks of scores against other programs."""

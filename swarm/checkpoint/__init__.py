"""Checkpoints: what a peer stores of its training, and when."""

"""Inference with a model from an export, from a checkpoint, or in a live swarm."""

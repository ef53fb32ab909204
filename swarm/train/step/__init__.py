"""The training step, and the fragments that it visits."""

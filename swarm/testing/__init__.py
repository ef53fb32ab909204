"""The stand-in GPU, on which the code for GPUs runs without one (docs/contributing.md)."""

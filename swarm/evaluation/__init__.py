"""Measuring a model: held-out loss, tasks, benchmarks, and validation during training."""

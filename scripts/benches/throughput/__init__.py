"""Tokens per CPU-second of a fine-tune, beside TRL and an older commit. `compare` is the benchmark."""

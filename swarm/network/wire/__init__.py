"""The wire formats: frames, records, addresses and keys."""

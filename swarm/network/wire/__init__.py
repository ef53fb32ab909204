"""What peers send: frames, records, addresses and keys."""

"""Data sources: files and hub data sets as shards of samples, and their held-out split."""

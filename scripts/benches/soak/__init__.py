"""`bench.py soak`: real peers for hours."""

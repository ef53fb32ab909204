"""The frozen base of a run with adapters: its large tables, and fast kernels for its matrices."""

"""The frozen base model of a LoRA run: its large embedding tables, and fast kernels for its matrices."""

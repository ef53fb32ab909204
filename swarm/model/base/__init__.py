"""The frozen base model of a LoRA run: its compact matrices and tables, their kernels, and their streaming."""

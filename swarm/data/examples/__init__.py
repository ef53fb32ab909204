"""Training objectives: from samples to tokenized examples, and from examples to packed rows."""

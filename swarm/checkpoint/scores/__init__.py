"""The stored scores of a model. They decide which checkpoint is the result, and `evaluation/` measures them."""

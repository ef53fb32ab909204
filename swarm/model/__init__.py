"""Builds a Hugging Face model from a run config, splits it into fragments, and exports the trained model."""

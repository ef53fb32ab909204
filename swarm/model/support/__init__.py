"""Support for model families that are more than a stack of attention blocks, and the trial step that checks a model."""

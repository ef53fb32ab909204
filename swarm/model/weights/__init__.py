"""Reads, downloads and draws the weights of a model, one tensor or slice at a time."""

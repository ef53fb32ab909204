"""Faster or smaller replacements for parts of a transformer's forward and backward pass."""

"""Passes of single rows that measure the error of a gradient, and train nothing."""

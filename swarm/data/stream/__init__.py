"""Streams of batches, in an order that can be resumed from a checkpoint."""

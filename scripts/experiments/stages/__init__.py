"""Models in pipeline stages: speed, loss, memory and placement."""

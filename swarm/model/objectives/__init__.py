"""Training losses, and the sampling that reinforcement learning needs."""

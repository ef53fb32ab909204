"""What `swarm.Optimizer` and `swarm.TrainerCallback` share: a node around a training loop that is the user's."""

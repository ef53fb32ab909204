"""The training thread, and the model that it holds. Start with trainer.py."""

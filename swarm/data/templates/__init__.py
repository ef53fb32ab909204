"""What can be said of a chat template without rendering it."""

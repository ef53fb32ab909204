"""Reward functions: the built-in ones and those from a user's file, each in a process of its own."""

"""Starts, restarts and ends the processes of peers."""

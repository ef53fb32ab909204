"""Connections between two peers: requests, queues and bandwidth limits."""

"""Swarms of dozens to thousands of peers."""

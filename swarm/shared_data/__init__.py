"""Shared text: how the text of a run gets from the peer that starts it to all others."""

"""Decisions without I/O: which round opens next, who reduces how much, and which work and versions count."""

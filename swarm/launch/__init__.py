"""Starts a run from one command line: finds its data, chooses its settings, and previews it."""

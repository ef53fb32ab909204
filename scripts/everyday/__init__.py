"""Everyday stories with real peer processes, for scripts/stories.py."""

"""Marks the warnings of `swarm evaluate` that may be published in a model card."""


class CardNote(str):
    """A warning that has only our own words and numbers. Any other may quote a row, a file or a folder."""

"""Marks single cases of a test as slow or nightly."""

import pytest


def slow(*values):
    """One set of parameters that the quick tests leave out."""
    return pytest.param(*values, marks=pytest.mark.slow)


def nightly(*values):
    """One set of parameters that only `scripts/test --all` runs."""
    return pytest.param(*values, marks=pytest.mark.nightly)


def some(values, *, always):
    """Of a parameter: the first `always` values are quick tests, and the others slow ones."""
    return [value if number < always else slow(value) for number, value in enumerate(values)]

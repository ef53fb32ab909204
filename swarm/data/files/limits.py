"""Limits on what is read from a file. docs/data.md lists them."""

from __future__ import annotations

from swarm.errors import ConfigError

MAX_ROW_BYTES = 2**26
"""of one line or row of a table or JSON file, which is in memory as a whole"""
MAX_WHOLE_BYTES = 2**28
"""of a file that can only be parsed as a whole: a notebook, a PDF, a file of tasks, packed parquet"""
MAX_UNPACKED_BYTES, MAX_UNPACKED_RATIO = 2**30, 200
"""A packed file may unpack to this size, or to this multiple of its own size if that is more."""


def too_large(what: str, limit: int, *, do: str) -> ConfigError:
    return ConfigError(f"{what} is larger than the limit of {limit // 2**20:,} MiB", do=do)

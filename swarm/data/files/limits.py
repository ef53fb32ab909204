"""Limits on what is read from a file. docs/data.md lists them."""

from __future__ import annotations

from swarm.errors import ConfigError

MAX_ROW_BYTES = 2**26
"""Limit on one line or row of a table or JSON file, which must fit into memory."""
MAX_WHOLE_BYTES = 2**28
"""Limit on a file that can only be parsed as a whole: a notebook, a PDF, a task file or compressed parquet."""
MAX_UNPACKED_BYTES, MAX_UNPACKED_RATIO = 2**30, 200
"""A compressed file may expand to this size, or to this multiple of its own size if that is larger."""


def too_large(what: str, limit: int, *, do: str) -> ConfigError:
    return ConfigError(f"{what} is larger than the limit of {limit // 2**20:,} MiB", do=do)

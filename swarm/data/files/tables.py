"""What CSV files and spreadsheets share: a header that names the columns, possibly below a title."""

from __future__ import annotations

from collections.abc import Sequence

from swarm.data.files.file_rows import Pick
from swarm.data.text.row_formats import MissingColumn, OtherFormat
from swarm.errors import ConfigError

HEADER_LINES = 20
"""Number of leading lines that are searched for the header."""


def find_header(candidates: Sequence[Sequence[str]], pick: Pick, where: str) -> int:
    """The index of the first candidate with the columns that `pick` wants.

    Raises OtherFormat for a header of another format, and otherwise the error of the first candidate with several
    names."""
    for index, names in enumerate(candidates):
        try:
            pick(names, where)
        except OtherFormat:
            raise
        except ConfigError:
            continue
        return index
    likely = next((names for names in candidates if sum(map(bool, names)) > 1), candidates[0] if candidates else [])
    try:
        pick(likely, where)
    except ConfigError as error:
        do = f"{error.do}. The first line must name the columns"
        raise MissingColumn(error.what, likely, why=error.why, do=do) from None
    raise AssertionError("pick is deterministic")


def column_indices(header: Sequence[str], pick: Pick, where: str) -> dict[str, int]:
    """The index of each wanted column. Raises ConfigError if one is missing or ambiguous."""
    wanted = {name: header.index(name) for name in pick(header, where)}
    twice = [name for name in wanted if header.count(name) > 1]
    if twice:
        raise ConfigError(f"{where} has two columns {twice[0]!r}", do="rename one of them")
    return wanted

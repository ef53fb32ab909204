"""The files of a member, whose names and columns may differ from those that the run's owner has."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from swarm.config import RunConfig, SourceConfig
from swarm.data.files.listing import match_paths
from swarm.data.files.local_files import EVERYTHING_BELOW, FilesBelow


class MemberFiles(FilesBelow):
    """The files that a member brings to a run.

    `columns`: the `text_field`, `prompt_field`, `columns` and `encoding` that this member has chosen."""

    may_lack_eval_files = True

    def __init__(self, run: RunConfig, folder: Path, columns: Mapping[str, Any]) -> None:
        super().__init__(run, folder)
        self._columns = columns

    def readings(self, source: SourceConfig) -> list[SourceConfig]:
        source = replace(source, encoding=self._columns.get("encoding", ""))  # the owner's says nothing about ours
        usual = replace(source, text_field=SourceConfig.text_field, prompt_field=None, columns={})
        if self._columns.keys() - {"encoding"}:
            return [replace(usual, **self._columns)]
        return [source] if source == usual else [source, usual]

    def _match(self, pattern: str, may_enter: Callable[[Path], bool]) -> tuple[Path, Iterable[Path]]:
        """If the run's only pattern matches nothing, the whole folder is read, unless it has all of a user's files."""
        top, matches = super()._match(pattern, may_enter)
        assert self._folder is not None
        found, is_too_wide = list(matches), Path.home().is_relative_to(self._folder)
        is_in_subfolder = self._leads_inside(pattern) and self._folder not in (top, top.parent)
        if found or self._patterns != [pattern] or is_too_wide or is_in_subfolder:
            return top, found
        return self._folder, match_paths(self._folder, EVERYTHING_BELOW, may_enter)

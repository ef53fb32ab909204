"""Finds the local files that a run reads, and names them independently of their location.

The user who starts a run has chosen its patterns, so they may point anywhere. Other peers receive the run from the
network, and their text reaches other peers. They read only the folder or the single file that their user has named.
Credentials and similar files are excluded (file_filter.py)."""

import contextlib
import glob
import os
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, NamedTuple

from swarm.config import RunConfig, SourceConfig
from swarm.config.local_paths import PLACEHOLDER
from swarm.data.files.file_filter import Exclusion, FileFilter, describe_excluded
from swarm.data.files.listing import (
    ANY_FOLDERS,
    file_size,
    file_status,
    is_open,
    listing_once,
    match_paths,
    real_file,
    real_folder,
    remember,
)
from swarm.errors import ConfigError
from swarm.host.remote_paths import names_below_root
from swarm.units import format_bytes, printable

FROM_NETWORK = "the run comes from the network"
CHECK_PERMISSIONS = "check the owner and permissions"
MAX_PATTERNS_SHOWN = 3
MAX_FILES = 1_000_000
"""Limit on the files and folders that one pattern may match."""
EVERYTHING_BELOW = "**/*"


class NoFileMatches(ConfigError):
    pass


class _Found(NamedTuple):
    files: list[tuple[str, Path]]
    sizes: dict[Path, int]
    warnings: list[str]


class LocalFiles:
    """Finds the files that the patterns of a run match, wherever they are."""

    may_replace_hub = True
    """Whether `hub` may name a local folder."""
    may_lack_eval_files = False
    """Whether rows are held out if the run's `eval_files` are not here."""
    _if_none = "check `files` in the run config"
    _to_include = "to read them, use --all-files, or all_files: true in the run config"
    _waived_if_empty = frozenset({Exclusion.IGNORED, Exclusion.IGNORED_ABOVE, Exclusion.OUTSIDE})
    """If git ignores every file of a folder, or all are links, the user must have meant those files."""

    def __init__(self) -> None:
        self._sizes: dict[Path, int] = {}
        self.last_found: dict[Hashable, _Found] = {}
        """With `listing_once(last_found)`, the same files are found again without a listing."""

    def problem(self) -> ConfigError | None:
        """The reason why the run's text may not be read, or None if it may."""
        return None

    def find(
        self, patterns: Sequence[str], *, all_files: bool = False, warn: Callable[[str], None] = lambda text: None
    ) -> list[tuple[str, Path]]:
        """(name, path) of each file that matches a pattern, once, sorted by name.

        `patterns`: files, folders with all files in them and below, or glob patterns (`**` matches subfolders, `~` is
        the user's folder). A file's name is its path from the folder, or from the fixed part of its pattern, so that
        peers who keep the same files in different folders agree on it.
        Credentials, dependencies, what .gitignore names and links that lead outside are left out with a warning,
        unless the file itself is named or the run has `all_files`.
        Raises ConfigError for a pattern that matches nothing."""
        with listing_once():
            key = self._rules(), all_files, *map(os.path.expanduser, patterns)
            found = remember(key, lambda: self._find(patterns, all_files=all_files))
        self.last_found[key] = found
        for warning in found.warnings:
            warn(warning)
        self._sizes |= found.sizes
        return list(found.files)

    def find_eval(self, patterns: Sequence[str], *, all_files: bool = False) -> list[tuple[str, Path]]:
        """Find the `eval_files` of a run, as `find` does for its other files."""
        return self.find(patterns, all_files=all_files)

    def readings(self, source: SourceConfig) -> list[SourceConfig]:
        """The source with each set of columns that these files may have, the preferred one first."""
        return [source]

    def find_folder(self, name: str) -> Path | None:
        """The folder with this name, or None if it does not exist."""
        path = Path(*self._locate(name))
        return path if path.is_dir() else None

    def may_read(self, path: Path) -> bool:
        """Whether this is a file that the run may read."""
        return file_status(path) is not None

    def may_enter(self, folder: Path) -> bool:
        """Whether this folder may be searched."""
        return True

    def count(self, paths: Iterable[Path]) -> None:
        """Count these files in the summary."""
        self._sizes |= {path.absolute(): file_size(path) for path in paths}

    def found(self) -> dict[Path, int]:
        """The size of each file that was found so far."""
        return dict(self._sizes)

    def summary(self) -> str:
        """The number, location and size of the files that were found; empty if there were none."""
        if not self._sizes:
            return ""
        count = len(self._sizes)
        home = Path.home().resolve()
        folder = Path(os.path.commonpath({*map(os.path.dirname, self._sizes)}))
        where = Path("~", folder.relative_to(home)) if folder.is_relative_to(home) else folder
        size = format_bytes(sum(self._sizes.values()))
        return f"{count:,} file{'' if count == 1 else 's'} in {printable(str(where))}, {size}"

    def _rules(self) -> Hashable:
        """The same for all objects that find the same files for a pattern."""
        return type(self).__name__

    def _find(self, patterns: Sequence[str], *, all_files: bool) -> _Found:
        found: dict[str, tuple[str, Path]] = {}
        warnings = []
        for pattern in patterns:
            top, readable, excluded = self._select(pattern, all_files=all_files)
            if closed := self._closed_folders(pattern, all_files=all_files):
                if not readable:
                    raise ConfigError(f"cannot read {closed}", why="permission denied", do=CHECK_PERMISSIONS)
                warnings.append(f"left out {closed}: permission denied; {CHECK_PERMISSIONS}")
            if excluded and not readable:
                raise ConfigError(
                    f"every file that matches {pattern!r} is left out",
                    why=describe_excluded(excluded),
                    do=self._to_include,
                )
            if excluded:
                warnings.append(f"left out {describe_excluded(excluded)}; {self._to_include}")
            if not readable:
                raise NoFileMatches(
                    f"no file matches {pattern!r}",
                    why=f"looked for {printable(str(Path(*self._locate(pattern))))}",
                    do=self._if_none,
                )
            for real, file in _named_files(top, readable).items():
                found.setdefault(real, file)
        files = sorted(found.values())
        return _Found(files, {path: file_size(path) for _, path in files}, warnings)

    def _select(self, pattern: str, *, all_files: bool) -> tuple[Path, list[Path], dict[str, Exclusion]]:
        """Return (the folder that names are relative to, the files to read, the excluded files)."""
        folder = self._filtered_folder(pattern, all_files=all_files)
        if folder is None:
            return *self._match_files(pattern, self.may_enter), {}

        def select(chosen: FileFilter) -> tuple[Path, list[Path], dict[str, Exclusion]]:
            top, matches = self._match_files(pattern, lambda path: self.may_enter(path) and chosen.allows_folder(path))
            return top, list(filter(chosen.allows_file, matches)), chosen.excluded

        top, matches, excluded = select(FileFilter(folder))
        if matches or self._waived_if_empty.isdisjoint(excluded.values()):
            return top, matches, excluded
        return select(FileFilter(folder, waived=self._waived_if_empty))

    def _closed_folders(self, pattern: str, *, all_files: bool) -> str:
        """Names the folders that a pattern leads into, but which the user may not read. Matching skips them."""
        root, inner = self._locate(pattern)
        if self.may_read(Path(root, inner)):
            return ""
        fixed, rest = (Path(inner), EVERYTHING_BELOW) if self.find_folder(pattern) else split_pattern(inner)
        top = Path(root, fixed)
        filtered = self._filtered_folder(pattern, all_files=all_files)
        chosen = FileFilter(filtered, waived={Exclusion.IGNORED_ABOVE}) if filtered else None

        def is_wanted(folder: Path) -> bool:
            return self.may_enter(folder) and (chosen is None or chosen.allows_folder(folder))

        parts = Path(rest).parts
        folders = {top} if os.path.isdir(top) else set()
        for depth, part in enumerate(parts, 1):
            if depth < len(parts) or part == ANY_FOLDERS:
                matches = match_paths(top, os.path.join(*parts[:depth]), is_wanted)
                folders.update(path for path in matches if path.info.is_dir())
        closed = sorted(one for one in folders if not is_open(one) and is_wanted(one))
        shown = ", ".join(printable(f"{folder}/") for folder in closed[:MAX_PATTERNS_SHOWN])
        more = len(closed) - MAX_PATTERNS_SHOWN
        return f"{shown} and {more:,} more folders" if more > 0 else shown

    def _filtered_folder(self, pattern: str, *, all_files: bool) -> Path | None:
        """The folder below which files are filtered; None if all that match are read."""
        root, inner = self._locate(pattern)
        if all_files or self.may_read(Path(root, inner)):
            return None
        return self.find_folder(pattern) or Path(root, split_pattern(inner)[0])

    def _match_files(self, pattern: str, may_enter: Callable[[Path], bool]) -> tuple[Path, list[Path]]:
        top, matches = self._match(pattern, may_enter)
        paths = list(islice(matches, MAX_FILES + 1))
        if len(paths) > MAX_FILES:
            raise ConfigError(
                f"{pattern!r} matches more than {MAX_FILES:,} files",
                why="every peer lists them at each start",
                do="name a smaller folder, or join the files into .jsonl files with one text per line",
            )
        return top, list(filter(self.may_read, paths))

    def _match(self, pattern: str, may_enter: Callable[[Path], bool]) -> tuple[Path, Iterable[Path]]:
        """Return (the folder that names are relative to, all matches)."""
        root, inner = self._locate(pattern)
        path = Path(root, inner)
        if self.may_read(path):  # checked first: names of files may have brackets and stars
            return path.parent, [path]
        if self.find_folder(pattern) is not None:
            return path, match_paths(path, EVERYTHING_BELOW, may_enter)
        fixed, rest = split_pattern(inner)
        return Path(root, fixed), match_paths(Path(root, fixed), rest, may_enter) if rest else []

    def _locate(self, pattern: str) -> tuple[str, str]:
        """Return (folder, pattern relative to it)."""
        return "", os.path.expanduser(pattern)


class FilesBelow(LocalFiles):
    """Finds the files that the patterns of a run match below one folder. Links that lead out of it do not count.

    A pattern that leads into the folder is taken as it is. Otherwise the folder takes the place of the one that all
    patterns of the run share: with ~/notes, `/FOLDER/**/*.txt` means ~/notes/**/*.txt. If the run names a single
    file, such as chats.jsonl, and the folder has none of this name, its files with the same extension are used.

    `folder`: a folder or a single file; with None, no file may be read. `origin`: why the user must name it.
    `all_files`: nothing below the folder is excluded."""

    may_replace_hub = False
    _if_none = "put the text there, or name another folder: --data FOLDER"
    _to_include = "to read them, name the file or its own folder with --data"
    _waived_if_empty = frozenset({Exclusion.IGNORED_ABOVE})

    def __init__(
        self, run: RunConfig, folder: Path | None, *, origin: str = FROM_NETWORK, all_files: bool = False
    ) -> None:
        super().__init__()
        named = None if folder is None else Path(os.path.abspath(folder.expanduser()))
        self._only = named if named is not None and named.is_file() else None
        self._folder = named if named is None or self._only is None else named.parent
        self._origin = origin
        self._all_files = all_files
        self._patterns = [p for source in run.named_sources().values() if source.hub is None for p in source.files]
        names_by_depth = zip(*map(_folder_names, self._patterns), strict=False)
        self._num_shared = sum(1 for _ in takewhile(lambda names: len(set(names)) == 1, names_by_depth))

    def problem(self) -> ConfigError | None:
        if self._reads_whole_home():
            return ConfigError(
                f"{self._folder} as --data would give this run all your files",
                why="the run reads the whole folder that you name",
                do="name the folder that has only the text: --data FOLDER",
            )
        if not self._patterns or (self._folder is not None and self._folder.is_dir()):
            return None
        if self._folder is not None:
            return no_such_folder(self._folder)
        shown = [printable(pattern, max_chars=100) for pattern in self._patterns[:MAX_PATTERNS_SHOWN]]
        if len(self._patterns) > len(shown):
            shown.append(f"{len(self._patterns) - len(shown)} more")
        return ConfigError(
            "this run trains on text files, and you have not said which of yours it may read",
            why=f"it asks for {', '.join(shown)}. You decide, because {self._origin}",
            do="name a folder, and nothing outside it is read: --data FOLDER. Only peers with fragment 0 read text, so "
            "you can also hold others (--fragments A:B), or only help people to connect (--role rendezvous)",
        )

    def find_eval(self, patterns: Sequence[str], *, all_files: bool = False) -> list[tuple[str, Path]]:
        """Find the validation files that this peer has. A peer may lack these files. It then trains without
        validation."""
        found = []
        for pattern in patterns:
            with contextlib.suppress(ConfigError):
                found += self.find([pattern], all_files=all_files)
        return found

    def may_read(self, path: Path) -> bool:
        is_named = self._only is None or path.resolve() == self._only.resolve()
        return super().may_read(path) and is_named and self._is_inside(real_file(path))

    def may_enter(self, folder: Path) -> bool:
        return self._is_inside(real_folder(str(folder)))

    def find_folder(self, name: str) -> Path | None:
        path = super().find_folder(name)
        return path if path is not None and self.may_enter(path) else None

    def _rules(self) -> Hashable:
        return self

    def _filtered_folder(self, pattern: str, *, all_files: bool) -> Path | None:
        """Only the user can turn the filter off. The run cannot, neither with `all_files` nor by naming a file."""
        return None if self._all_files or self._only is not None else self._folder

    def _match(self, pattern: str, may_enter: Callable[[Path], bool]) -> tuple[Path, Iterable[Path]]:
        top, matches = super()._match(pattern, may_enter)
        found = list(islice(filter(self.may_read, matches), MAX_FILES + 1))
        ending = Path(pattern).suffix
        if not found and self._only is not None and self._patterns == [pattern]:
            return self._only.parent, [self._only]
        is_one_file = self._patterns == [pattern] and ending and not split_pattern(pattern)[1]
        if found or self._folder is None or not is_one_file or self._leads_inside(pattern):
            return top, found
        return self._folder, match_paths(self._folder, f"*{ending}", may_enter)

    def _reads_whole_home(self) -> bool:
        is_home = self._folder is not None and self._only is None and Path.home().is_relative_to(self._folder)
        return is_home and any(one == str(PLACEHOLDER) or one.startswith(f"{PLACEHOLDER}/*") for one in self._patterns)

    def _leads_inside(self, pattern: str) -> bool:
        full = os.path.abspath(os.path.expanduser(pattern))
        return self._folder is not None and split_pattern(full)[0].is_relative_to(self._folder)

    def _is_inside(self, real: str) -> bool:
        if self._folder is None:
            return False
        inner, outer = (os.path.normcase(os.path.join(path, "")) for path in (real, real_folder(str(self._folder))))
        return inner.startswith(outer)

    def _locate(self, pattern: str) -> tuple[str, str]:
        problem = self.problem()
        if problem is not None:
            raise problem
        assert self._folder is not None
        if self._leads_inside(pattern):
            return str(self._folder), os.path.relpath(os.path.expanduser(pattern), self._folder)
        names = names_below_root(pattern)
        shared = self._num_shared
        is_elsewhere = names[:shared] != names_below_root(self._patterns[0])[:shared] if self._patterns else False
        return str(self._folder), str(Path(*(names[-1:] if is_elsewhere else names[shared:])))


def _named_files(top: Path, paths: Iterable[Path]) -> dict[str, tuple[str, Path]]:
    """(name, path) by real path. A file that is also the target of a link keeps its own name."""
    start = len(os.path.join(top, "")) if top.parts else 0  # `Path.relative_to` would take longer than the listing
    real_top = os.path.join(real_folder(str(top)), "")
    found, linked = {}, []
    for path in paths:
        real = real_file(path)
        name = str(path)[start:]
        file = name.replace(os.sep, "/"), path.absolute()
        if real == real_top + name:
            found[real] = file
        else:
            linked.append((path, real, file))
    for _, real, file in sorted(linked):
        found.setdefault(real, file)
    return found


def no_such_folder(folder: Path) -> ConfigError:
    return ConfigError(
        f"there is no folder {folder}",
        why="--data is the folder, or the file, with the text that the run may read",
        do="check the path, or name another folder: --data FOLDER",
    )


def _folder_names(pattern: str) -> tuple[str, ...]:
    """The components of the folder that a pattern starts with. The last one is a file if it has an extension other than
    a version number, as in "tasks-2.8"."""
    fixed, rest = split_pattern(str(Path(*names_below_root(pattern))))
    is_file = not rest and fixed.suffix[1:2].isalpha()
    return (fixed.parent if is_file else fixed).parts


def split_pattern(pattern: str) -> tuple[Path, str]:
    """(the path before the first wildcard, the rest): "/a/b/*/c.txt" -> ("/a/b", "*/c.txt")."""
    parts = Path(pattern).parts
    fixed = list(takewhile(lambda name: not glob.has_magic(name), parts))
    return Path(*fixed), os.path.join("", *parts[len(fixed) :])


class MemberFiles(FilesBelow):
    """The files that a member brings to a run. Their names and columns may differ from those of the run's owner.

    `columns` has the `text_field`, `prompt_field`, `columns` and `encoding` that this member has chosen."""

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
        found = list(matches)
        is_too_wide = Path.home().is_relative_to(self._folder)
        is_in_subfolder = self._leads_inside(pattern) and self._folder not in (top, top.parent)
        if found or self._patterns != [pattern] or is_too_wide or is_in_subfolder:
            return top, found
        return self._folder, match_paths(self._folder, EVERYTHING_BELOW, may_enter)

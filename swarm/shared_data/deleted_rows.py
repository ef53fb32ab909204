"""At the owner: withholds the shared text once rows of it have been deleted or changed in its files.

The text cannot lose a row, since its digest is a part of the run's id. So no peer sends any of it, until the files have
the rows again or the owner chooses `--keep-text`. An amendment tells the other members and the mailbox.

A file or folder that is gone as a whole counts as moved, and changes nothing.
"""

import contextlib
import dataclasses
import hashlib
import json
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel, TypeAdapter

from swarm.checkpoint.amendment_file import (
    amendment_lock,
    is_text_withheld,
    load_amendment,
    next_amendment,
    save_amendment,
)
from swarm.config import RunConfig, SourceConfig
from swarm.config.data import HIDDEN_TEXT, without_hidden_text
from swarm.data.base.sample import Sample
from swarm.data.files.local_files import LocalFiles, NoFileMatches
from swarm.data.files.text_cache import stamp_of
from swarm.data.shared.chunk_store import MANIFEST_FILE, ChunkStore
from swarm.data.shared.manifest import TextChunk, file_sources
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.shards import find_eval_shards, find_shards
from swarm.errors import ConfigError, HomeError
from swarm.home.run_store import RunStore
from swarm.network.wire.keys import Keypair
from swarm.peer.data.text_watch import added_stamps, noted_stamps
from swarm.peer.join.run_folder import is_text_origin
from swarm.shared_data.missing_text import PresentText
from swarm.store.inputs import text_folder

SCAN_TIME_SHARE, LONGEST_PAUSE_S = 0.02, 60.0
"""A single file is looked at for nearly every request, and a large folder once a minute"""
MOVED_SHARE = 0.9
"""If one of several files is gone, a part of the text that lacks this share is taken for that file's"""


class _Verdict(BaseModel):
    """About one group of files."""

    stamps: str = ""
    """A digest of the stamps at the last comparison"""
    missing: str = ""
    """A digest of what they lacked; empty if nothing"""
    kept: str = ""
    """`missing` at the last `--keep-text`"""


class _Files(NamedTuple):
    stamps: set[str]
    """The stamps of the files that exist"""
    is_some_gone: bool
    is_untouched: bool
    sources: list[SourceConfig]
    local: LocalFiles

    def shards(self, reading: Callable[[SourceConfig], SourceConfig] = lambda source: source) -> list[Shard]:
        return _shards(map(reading, self.sources), self.local)


_VERDICTS = TypeAdapter(dict[str, _Verdict])


class DeletedRows:
    """Withholds a shared text from whose files rows were deleted. Its methods read files, so they should not run on an
    event loop.

    `files`: those that the shared text was made of, if this machine has had them."""

    def __init__(self, run: RunConfig, store: RunStore, files: LocalFiles | None, keypair: Keypair) -> None:
        self._run = run
        self._store = store
        self._files = files
        self._keypair = keypair
        self._verdicts = store.deleted_rows.read(_VERDICTS.validate_json) or {}
        self._is_withheld = False
        self._due_at = 0.0

    @classmethod
    def of(cls, run: RunConfig, store: RunStore, files: LocalFiles | None, keypair: Keypair) -> DeletedRows | None:
        """Create the watcher, or return None unless this machine has shared files. `files`: those that the run may
        read."""
        if isinstance(files, SharedFiles) and is_text_origin(store):
            return cls(run, store, files.local, keypair)
        return None

    def withhold_if_due(self) -> bool:
        """Call `withhold_if_any`, or return its last result if that is recent."""
        if (began := time.monotonic()) >= self._due_at:
            self._is_withheld = self.withhold_if_any()
            self._due_at = began + min(LONGEST_PAUSE_S, (time.monotonic() - began) / SCAN_TIME_SHARE)
        return self._is_withheld

    def withhold_if_any(self, *, keeps: bool = False) -> bool:
        """Whether the text is withheld, which the stored amendment then says too. `keeps`: the owner accepts what is
        missing now. The text is read only if a file has changed."""
        verdicts = self._compare(self._verdicts)
        if keeps:
            verdicts = {name: one.model_copy(update={"kept": one.missing}) for name, one in verdicts.items()}
        is_withheld = any(one.missing not in ("", one.kept) for one in verdicts.values())
        is_new = verdicts != self._verdicts
        self._verdicts = verdicts
        with contextlib.suppress(HomeError, OSError):  # this peer withholds it anyway, and the next call tries again
            self._amend(is_withheld)
        if is_new:
            self._store.deleted_rows.write_soon(_VERDICTS.dump_json(verdicts))
        return is_withheld

    def stored_shards(self) -> list[Shard] | None:
        """The files of the text, as the run has read them. None if its first files are not here."""
        first = self._first_files()
        return [*first.shards(), *self._added_files().shards()] if first.stamps else None

    def _compare(self, verdicts: dict[str, _Verdict]) -> dict[str, _Verdict]:
        found = {}
        for name, files in ("first", self._first_files()), ("added", self._added_files()):
            before = verdicts.get(name, _Verdict())
            stamps = _digest(files.stamps)
            found[name] = before
            if stamps == before.stamps or (files.is_some_gone and not files.stamps):
                continue
            if files.is_some_gone and before.missing:  # moving the file does not bring its rows back
                continue
            missing = "" if files.is_untouched else _digest(self._missing(files, is_added=name == "added"))
            found[name] = before.model_copy(update={"stamps": stamps, "missing": missing})
        return found

    def _missing(self, files: _Files, *, is_added: bool) -> set[str]:
        store = ChunkStore.open(text_folder(self._store, self._run), self._run.text_digest)
        if store is None:
            return set()
        parts: list[Sequence[TextChunk]] = []
        if not is_added:
            for source in store.manifest.sources.values():
                parts += [source.train, [source.held_out] if source.held_out else []]
        elif (amendment := load_amendment(self._store)) and amendment.changes.added_text:
            store.load_additions(amendment.changes.added_text.digest)
            parts = [part.text.train for part in store.additions.parts]
        is_stored = any(HIDDEN_TEXT in source.ignored_marks for source in files.sources)
        # the text of a stored run has rows with and without their hidden columns
        present = PresentText([*files.shards(), *(files.shards(without_hidden_text) if is_stored else ())])
        found = [present.missing(_samples(store, chunks)) for chunks in parts]
        return {text for one in found if not files.is_some_gone or one.share < MOVED_SHARE for text in one.passages}

    def _first_files(self) -> _Files:
        files = self._files
        if files is None:
            return _Files(set(), is_some_gone=True, is_untouched=True, sources=[], local=LocalFiles())
        paths = set[Path]()
        sources = []
        is_some_gone = False
        for source in file_sources(self._run).values():
            found = {one: _find(files, one, source) for one in [*source.files, *source.eval_files]}
            paths.update(path for matches in found.values() for path in matches or ())
            is_some_gone |= None in found.values()
            train, held_out = (list(filter(found.get, patterns)) for patterns in (source.files, source.eval_files))
            sources.append(dataclasses.replace(source, files=train, eval_files=held_out))
        stamps = _stamps(paths)
        # Only the training files have noted stamps.
        is_complete = is_some_gone or stamps.issuperset((noted_stamps(self._store) or {"": ""}).values())
        is_untouched = is_complete and _are_older(paths, text_folder(self._store, self._run) / MANIFEST_FILE)
        return _Files(stamps, is_some_gone, is_untouched, sources, files)

    def _added_files(self) -> _Files:
        noted = added_stamps(self._store)
        paths = {Path(stamp.rsplit(" ", 2)[0]) for stamp in noted}
        present = [path for path in paths if path.is_file()]
        readings = file_sources(self._run).values()
        sources = [dataclasses.replace(one, files=[str(path)], eval_files=[]) for one in readings for path in present]
        stamps = _stamps(present)
        is_some_gone = len(present) < len(paths)
        return _Files(stamps, is_some_gone, stamps == noted, sources, LocalFiles())

    def _amend(self, is_withheld: bool) -> None:
        access = self._run.access
        if access is None or access.owner != self._keypair.peer_id or is_withheld == is_text_withheld(self._store):
            return
        with amendment_lock(self._store):
            before = load_amendment(self._store)
            save_amendment(self._store, next_amendment(self._keypair, self._run, before, withholds_text=is_withheld))


def _find(files: LocalFiles, pattern: str, source: SourceConfig) -> list[Path] | None:
    """None if nothing is there."""
    try:
        return [path for _, path in files.find([pattern], all_files=source.all_files)]
    except NoFileMatches:
        return None
    except ConfigError, OSError:
        return [] if files.problem() is None else None


def _shards(sources: Iterable[SourceConfig], files: LocalFiles) -> list[Shard]:
    shards: list[Shard] = []
    for source in sources:
        with contextlib.suppress(ConfigError, OSError):
            shards += find_shards(source, files=files)
        with contextlib.suppress(ConfigError, OSError):
            shards += find_eval_shards(source, files=files) or []
    return shards


def _samples(store: ChunkStore, chunks: Iterable[TextChunk]) -> Iterator[Sample]:
    return (sample for chunk in chunks for sample in store.samples(chunk) or ())


def _stamps(paths: Iterable[Path]) -> set[str]:
    stamps = set()
    for path in paths:
        with contextlib.suppress(OSError):  # an editor is replacing it
            stamps.add(stamp_of(path))
    return stamps


def _are_older(paths: Iterable[Path], than: Path) -> bool:
    with contextlib.suppress(OSError):
        limit = than.stat().st_mtime_ns
        return all(max(stat.st_mtime_ns, stat.st_ctime_ns) < limit for stat in map(Path.stat, paths))
    return False


def _digest(texts: Iterable[str]) -> str:
    """Empty for no texts."""
    ordered = sorted(texts)
    return hashlib.sha256(json.dumps(ordered).encode()).hexdigest() if ordered else ""

"""At the owner's machine: turns files into a new part of the run's shared text, for `swarm run add-text`."""

import dataclasses
import tempfile
from collections.abc import Callable
from pathlib import Path

from swarm.config import RunConfig
from swarm.config.data import without_hidden_text
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.additions import AddedPart, AdditionPlan, plan_addition
from swarm.data.shared.chunk_store import ChunkStore, no_room_for_text
from swarm.data.shared.manifest import MAX_MANIFEST_BYTES, file_sources
from swarm.data.sources.chunk_writer import chunk_factor
from swarm.data.sources.shards import find_shards
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.home.run_store import RunStore
from swarm.host.files import replace_path
from swarm.peer.data.text_found import needed_form
from swarm.peer.data.text_watch import added_stamps_with
from swarm.peer.data.training_text import vocabulary_of
from swarm.shared_data.added_text import NewText, write_new_text
from swarm.shared_data.shared_stream import TextRows
from swarm.shared_data.text_origin import shared_files_with
from swarm.store.inputs import text_folder

CHECKED_CHUNKS = 2
"""Samples are shuffled over the chunks, so these show whether the text gives rows"""


class TextAddition:
    """A context manager: `read`, `plan`, `publish`. Until `publish`, the chunks are in a folder that no peer serves.

    `added_digest`: of what was added before. Raises ConfigError."""

    def __init__(self, run: RunConfig, run_store: RunStore, *, source: str | None, added_digest: str) -> None:
        if not run.text_digest:
            raise ConfigError(
                f"{run.run_id} does not share its text",
                why="each peer reads files of its own",
                do="add the files to your --data folder and start your peer again; friends do the same",
            )
        self._run = run
        self._run_store = run_store
        self._source = _choose_source(run, source)
        store = ChunkStore.open(text_folder(run_store, run), run.text_digest)
        if store is None or (added_digest and not store.load_additions(added_digest)):
            raise ConfigError(
                "the list of the run's shared text is not on this machine",
                why=f"looked in {text_folder(run_store, run)}",
                do="start your peer while another one is online, and it fetches the text",
            )
        self._store = store

    def __enter__(self) -> TextAddition:
        try:
            self._temporary = tempfile.TemporaryDirectory(prefix=".adding-", dir=self._run_store.folder)
        except OSError as error:
            raise no_room_for_text(self._run_store.folder, error) from None
        self._draft = Path(self._temporary.name)
        return self

    def __exit__(self, *_: object) -> None:
        self._temporary.cleanup()

    def read(self, pattern: str, *, all_files: bool, warn: Callable[[str], None]) -> NewText:
        """Read files like those of the source, with its format and columns. Raises ConfigError and DiskFull."""
        source = without_hidden_text(file_sources(self._run)[self._source])
        source = dataclasses.replace(source, files=[pattern], eval_files=[], all_files=all_files)
        self._shards = find_shards(source, files=LocalFiles(), warn=warn)
        try:
            any(next(shard.samples(), None) for shard in self._shards)
        except ConfigError as error:
            do = f"add text in the form of the run's: {needed_form(source)}"
            raise ConfigError(error.what, why=error.why, do=do) from None
        key = f"{self._run.seed}/{self._source}/{len(self._store.additions.parts)}"
        self._found = write_new_text(
            self._draft,
            self._shards,
            self._store,
            source=self._source,
            factor=chunk_factor(self._run, self._source),
            key=key,
            held_out_percent=source.held_out_percent,
        )
        return self._found

    def plan(
        self,
        *,
        tokens: int,
        total_tokens: int,
        shared_share: float = 1.0,
        base: str | None,
        warn: Callable[[str], None],
    ) -> AdditionPlan:
        """Plan how the run grows, with `plan_addition`. Rows are made of the new text here, because text that gives
        none would stop every peer. `base`: see `load_tokenizer`. Raises ConfigError."""
        run = self._run
        store = self._store
        text = self._found.text
        assert text is not None
        part = AddedPart(source=self._source, text=text)
        plan = plan_addition(
            run,
            store.manifest,
            store.additions,
            part,
            tokens=tokens,
            total_tokens=total_tokens,
            shared_share=shared_share,
        )
        draft = ChunkStore(self._draft, store.manifest)
        listed = plan.additions.model_dump_json().encode()
        if len(listed) > MAX_MANIFEST_BYTES:
            raise ConfigError("too much text was added to this run", do="export the model, and start a new run from it")
        self._digest = draft.add_additions(listed)
        vocabulary = vocabulary_of(run)
        rows = TextRows(run, draft, load_tokenizer(run, rows=vocabulary, base=base), vocabulary=vocabulary, warn=warn)
        for phase_rows in rows.of_part(part).values():
            if not any([phase_rows.rows(0, chunk) for chunk in text.train[:CHECKED_CHUNKS]]):
                raise ConfigError("the new text has no training data", do="check its files")
        return plan

    def publish(self) -> str:
        """Move the chunks to where the peer serves them. Returns the digest for the amendment. Raises SwarmError."""
        try:
            for file in self._draft.iterdir():
                replace_path(file, self._store.folder / file.name)
        except OSError as error:
            raise no_room_for_text(self._store.folder, error) from None
        return self._digest

    def records(self) -> dict[Path, bytes]:
        """The lists that name the added files. They are written together with the amendment."""
        store = self._run_store
        return {
            store.shared_files.path: shared_files_with(store, [shard.name for shard in self._found.files]),
            store.added_files.path: added_stamps_with(store, [shard.stamp for shard in self._shards]),
        }


def _choose_source(run: RunConfig, name: str | None) -> str:
    names = list(file_sources(run))
    if name is None and len(names) == 1:
        return names[0]
    if name not in names:
        what = "this run shares several sources" if name is None else f"this run shares no source {name!r}"
        raise ConfigError(what, do=f"choose one with --source: {', '.join(names)}")
    return str(name)

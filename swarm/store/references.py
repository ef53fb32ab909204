"""References: small folders that list objects, and so make a model of them.

    checkpoints/000042/manifest.json      version, tokens and digest of each fragment, the position in the text,
                                          the time, and the history (checkpoints.py)
    checkpoints/000042/commits-000.json   the newest commits that led to that fragment's state
    best/000007/, left-histories/000001/  the same
    spares/000003/                        the same for the copy of fragment 3 alone

A reference is written after its objects, synced and renamed, so it is always whole.
"""

import contextlib
import hashlib
import json
import re
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.home.transaction import next_numbered
from swarm.host.files import atomic_write, read_file, remove_folder, replace_path, sync_folder
from swarm.store.objects import state_name
from swarm.store.state_file import DIGEST, StoredState

MANIFEST = "manifest.json"
FILE_NAME = re.compile(r"manifest\.json|commits-[0-9]{3}\.json")
LATEST_TIME = 2.0**33
NOT_HELD = {"held": False}
"""The notes of a checkpoint of fragments that the peer does not train, and so cannot roll back"""

Files = dict[str, bytes]
"""The content of a reference's folder"""


class State(Protocol):
    """A state in memory or on disk, or its entry in a manifest."""

    @property
    def fragment(self) -> int: ...
    @property
    def version(self) -> int: ...
    @property
    def tokens(self) -> int: ...
    @property
    def digest(self) -> str: ...


class ReferenceEntry(NamedTuple):
    fragment: int
    version: int
    tokens: int
    digest: str

    @classmethod
    def of(cls, state: State) -> ReferenceEntry:
        return cls(state.fragment, state.version, state.tokens, state.digest)


@dataclass(frozen=True)
class Reference:
    """A folder that lists states, such as a checkpoint. Methods raise one of `UNREADABLE`."""

    store: RunStore
    path: Path
    entries: list[ReferenceEntry]
    manifest: dict[str, Any]

    @classmethod
    def read(cls, store: RunStore, path: Path) -> Reference:
        return cls.parse(store, path, read_file(path / MANIFEST))

    @classmethod
    def parse(cls, store: RunStore, path: Path, content: bytes) -> Reference:
        manifest = dict(json.loads(content))
        entries = [ReferenceEntry(*(entry[key] for key in ReferenceEntry._fields)) for entry in manifest["fragments"]]
        are_valid = all(
            type(entry.fragment) is type(entry.tokens) is int and DIGEST.fullmatch(entry.digest) for entry in entries
        )
        if not (entries and are_valid and isinstance(manifest["stream"], dict)):
            raise ValueError("its manifest does not describe a checkpoint")
        return cls(store, path, entries, manifest)

    @property
    def digests(self) -> list[str]:
        return [entry.digest for entry in self.entries]

    @property
    def notes(self) -> dict[str, Any]:
        notes = self.manifest.get("notes")
        return notes if isinstance(notes, dict) else {}

    @property
    def history(self) -> int | None:
        """None for a reference that is no checkpoint, or is of an earlier release."""
        history = self.manifest.get("history")
        return history if type(history) is int else None

    @property
    def written_at(self) -> float:
        """The time of writing, in seconds since the epoch. Earlier releases did not record it."""
        at = self.manifest.get("written_at")
        return at if isinstance(at, float) and 0 <= at < LATEST_TIME else modified_at(self.path)

    @property
    def has_own_states(self) -> bool:
        """Whether the files of its states are in its folder, as up to format 9."""
        return all((self.path / fragment_name(entry.fragment)).exists() for entry in self.entries)

    def check_run(self, num_fragments: int) -> None:
        """Check that it lists fragments of such a run, each once and in order."""
        indices = [entry.fragment for entry in self.entries]
        said = self.manifest.get("num_fragments", len(indices))  # without the key, it has all fragments
        if said != num_fragments or indices != sorted(set(indices).intersection(range(num_fragments))):
            raise ValueError("it does not hold fragments of this run")

    def file_of(self, entry: ReferenceEntry) -> Path:
        """The file of a state. Until its folder is migrated, a checkpoint of an earlier release has the file itself."""
        own = self.path / fragment_name(entry.fragment)
        return own if own.exists() else self.store.objects / state_name(entry.digest)

    def state(self, entry: ReferenceEntry) -> StoredState:
        """Read the header of a listed state."""
        state = StoredState.read(self.file_of(entry))
        if ReferenceEntry.of(state) != entry:
            raise ValueError(f"{state.path.name} does not contain the expected state")
        return state

    def commits(self, fragment: int) -> bytes:
        """The JSON of a fragment's commits. Empty if it is missing or damaged: the state is as good without it."""
        with contextlib.suppress(*UNREADABLE):
            content = read_file(self.path / _commits_name(fragment))
            if hashlib.sha256(content).hexdigest() == self.manifest["files"][_commits_name(fragment)]:
                return content
        return b""

    def files(self) -> Files:
        """The files that a copy of this reference would have."""
        commits = {entry.fragment: self.commits(entry.fragment) for entry in self.entries}
        num_fragments = self.manifest.get("num_fragments", len(self.entries))
        stream = self.manifest["stream"]
        at = self.written_at
        return describe(self.entries, num_fragments, stream=stream, notes=self.notes, commits=commits, written_at=at)


def describe(
    states: Iterable[State],
    num_fragments: int,
    *,
    stream: Mapping[str, Any] = {},
    notes: Mapping[str, Any] = {},
    commits: Mapping[int, bytes] = {},
    written_at: float | None = None,
) -> Files:
    """The content of a reference to these states of a run with `num_fragments`."""
    files = {_commits_name(fragment): content for fragment, content in commits.items() if content}
    manifest = {
        "num_fragments": num_fragments,
        "fragments": [ReferenceEntry.of(state)._asdict() for state in states],
        "files": {name: hashlib.sha256(content).hexdigest() for name, content in files.items()},
        "stream": stream,
        "written_at": time.time() if written_at is None else written_at,
        **({"notes": notes} if notes else {}),
    }
    return files | {MANIFEST: encode_manifest(manifest)}


def encode_manifest(manifest: Mapping[str, Any]) -> bytes:
    return json.dumps(manifest, indent=1).encode()


def add_reference(folder: Path, files: Files) -> Path:
    """Write the next numbered reference in `folder`, and return its path. Raises OSError and HomeError."""
    return _create(next_numbered(folder), files)


def write_spare(store: RunStore, state: State) -> None:
    """Make a state the spare copy of its fragment. Raises OSError and HomeError."""
    path = spare_path(store, state.fragment)
    files = describe([state], num_fragments=0)
    if path.is_dir():
        atomic_write(path / MANIFEST, files[MANIFEST])
    else:
        _create(path, files)


def reference_folders(store: RunStore) -> list[Path]:
    return [store.checkpoints, store.best, store.left_histories, store.spares, RunStore(store.before_upgrade).best]


def spare_path(store: RunStore, fragment: int) -> Path:
    return store.spares / f"{fragment:06d}"


def spare_state(store: RunStore, fragment: int) -> StoredState:
    """The header of the spare copy of a fragment. Raises one of `UNREADABLE`."""
    if (unmigrated := store.spares / fragment_name(fragment)).exists():
        state = StoredState.read(unmigrated)
    else:
        reference = Reference.read(store, spare_path(store, fragment))
        state = reference.state(reference.entries[0])
    if state.fragment != fragment:
        raise ValueError(f"{state.path.name} belongs to another fragment")
    return state


def spare_states(store: RunStore) -> Iterator[StoredState]:
    """All spare copies whose headers can be read."""
    numbers = {int(found[0]) for path in store.spares.glob("[!.]*") if (found := re.search("[0-9]+", path.name))}
    for fragment in sorted(numbers):
        with contextlib.suppress(*UNREADABLE):
            yield spare_state(store, fragment)


def modified_at(path: Path) -> float:
    """When the reference at `path` came onto this disk. An object that is younger may have changed. Raises OSError."""
    manifest = path / MANIFEST
    return (manifest if manifest.exists() else path).stat().st_mtime


def fragment_name(fragment: int) -> str:
    """What a mailbox calls the file of a state, as did the folders of earlier releases."""
    return f"fragment-{fragment:03d}.safetensors"


def _create(path: Path, files: Files) -> Path:
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.tmp")
    try:
        temporary.mkdir(parents=True)
        for name, content in files.items():
            atomic_write(temporary / name, content)
        replace_path(temporary, path)
        sync_folder(path.parent)
    finally:
        remove_folder(temporary)
    return path


def _commits_name(fragment: int) -> str:
    return f"commits-{fragment:03d}.json"

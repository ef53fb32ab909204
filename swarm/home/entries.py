"""The kinds of entries that `RunStore` declares, and how a stored file is read and written."""

import enum
import json
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from swarm.config.home_paths import in_home
from swarm.errors import BadMessage, HomeError
from swarm.home import unwritten
from swarm.home.transaction import finish_pending
from swarm.host.files import atomic_write, read_file, remove_file

UNREADABLE = (OSError, ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError, BadMessage)
"""What reading and parsing a damaged file can raise"""


class IfDamaged(enum.Enum):
    """How a peer continues when an entry is damaged."""

    IGNORE = "Treated as missing"
    SKIP = "The damaged part is skipped"
    REBUILD = "Made or downloaded again"
    WAIT = "The peer waits for all who have trained with it"
    NOT_READ = "No effect"


@dataclass(frozen=True)
class Refuse:
    """Damage is an error, because continuing without the entry would silently change what the peer does."""

    advice: str


@dataclass(frozen=True)
class StoredFile:
    """A declared file in the folder of one run."""

    path: Path
    if_damaged: IfDamaged | Refuse

    def exists(self) -> bool:
        return self.path.is_file()

    def read[T](self, parse: Callable[[bytes], T]) -> T | None:
        """The parsed content, or None if there is no file. If it cannot be read or `parse` fails, the declaration
        decides between None and a HomeError."""
        try:
            return parse(read_file(self.path))
        except FileNotFoundError, NotADirectoryError:
            return None
        except UNREADABLE as error:
            if isinstance(self.if_damaged, Refuse):
                why = str(error).partition("\n")[0][:200]
                raise HomeError(f"{self.path} is damaged", why=why, do=self.if_damaged.advice) from None
            return None

    def read_text(self) -> str | None:
        return self.read(bytes.decode)

    def read_path(self) -> str | None:
        """The path in a file of a run's folder. One into the home folder has moved with that."""
        path: str | None = in_home(self.read(_parse_path), self.path.parent.parent.parent)
        return path

    def read_words(self) -> list[str]:
        return (self.read_text() or "").split()

    def read_dict(self) -> dict[str, Any] | None:
        return self.read(_parse_dict)

    def write(self, content: bytes | str) -> None:
        """Replace the file atomically. Raises HomeError."""
        atomic_write(self.path, content.encode() if isinstance(content, str) else content)

    def write_soon(self, content: bytes | str) -> None:
        """The same for a running peer, which goes on if that fails (unwritten.py)."""
        unwritten.write_soon(self.path, content.encode() if isinstance(content, str) else content)

    def write_words(self, words: Iterable[str]) -> None:
        self.write("\n".join(words))

    def delete(self) -> None:
        unwritten.forget(self.path)
        remove_file(self.path)


class HasFolder(Protocol):
    @property
    def folder(self) -> Path: ...


@dataclass(frozen=True)
class StoreEntry:
    """The declaration of a name in a run's folder."""

    name: str
    content: str
    """The description in the table of stored files"""
    if_damaged: IfDamaged | Refuse

    def _path_in(self, store: HasFolder) -> Path:
        finish_pending(store.folder)  # so that nobody sees the half of an adoption whose process was killed
        return store.folder / self.name


class File(StoreEntry):
    def __get__(self, store: HasFolder | None, owner: object = None) -> StoredFile:
        """On the class, the path is the bare name."""
        return StoredFile(self._path_in(store) if store else Path(self.name), self.if_damaged)


class Folder(StoreEntry):
    def __get__(self, store: HasFolder | None, owner: object = None) -> Path:
        """On the class, the path is the bare name."""
        return self._path_in(store) if store else Path(self.name)


def _parse_path(content: bytes) -> str:
    if not content or b"\0" in content:  # an empty path would mean the working directory
        raise ValueError("it does not contain a path")
    return os.fsdecode(content)


def _parse_dict(content: bytes) -> dict[str, Any]:
    found = json.loads(content)
    if not isinstance(found, dict):
        raise ValueError("it is not a JSON object")
    return found

"""The disk of a mailbox: one box for each run, within a quota. The mailbox cannot read what a box holds.

    mailbox/OWNER.RUN_ID/pieces/ID    up to 1 MiB, named by its hash
    mailbox/OWNER.RUN_ID/head         a generation number, the ids of the pieces in use, and a sealed index
    mailbox/OWNER.RUN_ID/notice       the owner's newest removal notice
    mailbox/OWNER.RUN_ID/uses         who has used which invitation (invitation_uses.py)

A writer uploads pieces and then replaces the head in one step, so an interrupted upload changes nothing. Its pieces
stay for a day, so that it can continue, but give way to any other upload. A new head deletes those that it replaces.
"""

import contextlib
import hashlib
import itertools
import os
import shutil
import struct
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from swarm.errors import BadMessage, PeerRefused
from swarm.host.files import atomic_write
from swarm.network.access.membership import MAX_NOTICE_BYTES
from swarm.units import format_bytes

PIECE_BYTES, PIECE_ID_BYTES = 2**20, 16
MAX_PIECES = 50_000
MAX_INDEX_BYTES = 4 * 2**20
MAX_BOXES = 1000
BLOCK_BYTES = 4096
"""The least that a file counts towards the quota, so that tiny files cannot fill the disk"""
UNUSED_S = 30 * 86_400
"""A box that no member has opened for this long is deleted"""
IDLE_S = 86_400
"""After this time, a box may make room for another run of its owner"""
_HEAD = struct.Struct("!QI")


def piece_id(content: bytes) -> str:
    return hashlib.sha256(content).digest()[:PIECE_ID_BYTES].hex()


def split_piece_ids(packed: bytes) -> list[str]:
    return [packed[start : start + PIECE_ID_BYTES].hex() for start in range(0, len(packed), PIECE_ID_BYTES)]


@dataclass(frozen=True)
class BoxHead:
    generation: int = 0
    """A number that is different after each change, or 0 if the box is empty"""
    pieces: frozenset[str] = frozenset()
    index: bytes = b""


@dataclass
class _Box:
    num_bytes: int = 0
    uploads: dict[str, set[str]] = field(default_factory=dict)
    """The pieces of each peer's running upload"""
    unused_bytes: int = 0
    """The bytes of the pieces of interrupted uploads"""
    interrupted_at: float = 0.0


class MailboxStore:
    """The boxes of a mailbox on disk. Not thread-safe. Methods raise PeerRefused, and HomeError or OSError if the disk
    fails."""

    def __init__(self, folder: Path, quota_bytes: int, *, clock: Callable[[], float] = time.time) -> None:
        self._folder = folder
        self.quota_bytes = quota_bytes
        self._clock = clock
        folder.mkdir(mode=0o700, exist_ok=True)
        self._boxes = {path.name: _Box(interrupted_at=clock()) for path in folder.iterdir() if path.is_dir()}
        for name in list(self._boxes):
            self._collect(name)
        self.expire()

    def __len__(self) -> int:
        return len(self._boxes)

    @property
    def used_bytes(self) -> int:
        return sum(box.num_bytes for box in list(self._boxes.values()))

    def head(self, name: str) -> BoxHead:
        with contextlib.suppress(FileNotFoundError, struct.error):
            content = (self._folder / name / "head").read_bytes()
            generation, count = _HEAD.unpack_from(content)
            end = _HEAD.size + count * PIECE_ID_BYTES
            return BoxHead(generation, frozenset(split_piece_ids(content[_HEAD.size : end])), content[end:])
        return BoxHead()

    def mark_used(self, name: str) -> None:
        if name in self._boxes:
            os.utime(self._folder / name, (self._clock(),) * 2)

    def last_use(self, name: str) -> float:
        """When a member has last opened the box; 0 if it is empty."""
        return self._used_at(name) if (self._folder / name / "head").exists() else 0.0

    def notice(self, name: str) -> bytes:
        return self._read_record(name, "notice")

    def save_notice(self, name: str, signed: bytes) -> None:
        """Store a box's notice of removals. It is stored even if the quota is used up, since a removal must not fail
        for that."""
        assert len(signed) <= MAX_NOTICE_BYTES
        self._write_record(name, "notice", signed)

    def uses(self, name: str) -> bytes:
        return self._read_record(name, "uses")

    def save_uses(self, name: str, record: bytes) -> None:
        """Store who has used a box's invitations. Only the record of a crowd needs room in the quota."""
        if len(record) > MAX_NOTICE_BYTES:
            self._make_room(name, len(record) - len(self.uses(name)), may_evict=False)
        self._write_record(name, "uses", record)

    def _read_record(self, name: str, file: str) -> bytes:
        with contextlib.suppress(FileNotFoundError):
            return (self._folder / name / file).read_bytes()
        return b""

    def _write_record(self, name: str, file: str, content: bytes) -> None:
        if name in self._boxes:
            atomic_write(self._folder / name / file, content)
            self._collect(name)

    def read(self, name: str, piece: str) -> bytes:
        try:
            return (self._folder / name / "pieces" / piece).read_bytes()
        except FileNotFoundError:
            raise PeerRefused("that piece has been replaced") from None

    def claim(self, name: str, peer_id: str, pieces: Sequence[str]) -> list[bool]:
        """Return which of these pieces the box has. They become part of this peer's upload."""
        found = [(self._folder / name / "pieces" / piece).exists() for piece in pieces]
        if any(found):
            self._boxes[name].uploads.setdefault(peer_id, set()).update(itertools.compress(pieces, found))
            self._collect(name)
        return found

    def begin(self, name: str, peer_id: str, num_bytes: int, may_evict: bool = True) -> None:
        """Begin an upload of about `num_bytes`, or continue this peer's. It fails at once if there is no room.
        `may_evict`: whether the owner's idle runs, whose results may be only here, can be deleted for it."""
        self._make_room(name, num_bytes, may_evict)
        if len(self._boxes) >= MAX_BOXES:
            self._drop_unused()
        if name not in self._boxes and len(self._boxes) >= MAX_BOXES:
            raise PeerRefused(f"the mailbox is full: it keeps at most {MAX_BOXES} runs")
        (self._folder / name / "pieces").mkdir(parents=True, exist_ok=True)
        self._boxes.setdefault(name, _Box()).uploads.setdefault(peer_id, set())
        self.mark_used(name)

    def write(self, name: str, peer_id: str, content: bytes) -> None:
        upload = self._upload(name, peer_id)
        piece = piece_id(content)
        if len(upload) >= MAX_PIECES:
            raise PeerRefused(f"an upload has at most {MAX_PIECES} pieces")
        if not (path := self._folder / name / "pieces" / piece).exists():
            self._make_room(name, _counted(len(content)))
            atomic_write(path, content)
            self._boxes[name].num_bytes += _counted(len(content))
        upload.add(piece)

    def commit(self, name: str, peer_id: str, *, after: int, pieces: Collection[str], index: bytes) -> bool:
        """Replace the head and end the upload. False: the head is not that of generation `after` any more."""
        upload = self._upload(name, peer_id)
        head = self.head(name)
        if head.generation != after:
            return False
        if not (upload | head.pieces).issuperset(pieces):
            raise BadMessage("a head with pieces that were not uploaded")
        # by the clock, so that no number is used again after a box has been deleted
        generation = max(after + 1, int(self._clock() * 1000))
        content = _HEAD.pack(generation, len(pieces)) + bytes.fromhex("".join(pieces)) + index
        if pieces or len(content) > BLOCK_BYTES * len(head.pieces):  # a full mailbox must let a box be emptied
            self._make_room(name, _counted(len(content)))
        atomic_write(self._folder / name / "head", content)
        del self._boxes[name].uploads[peer_id]
        self._collect(name, dropped=head.pieces if pieces else None)
        return True

    def end_upload(self, name: str, peer_id: str) -> None:
        if name in self._boxes and self._boxes[name].uploads.pop(peer_id, None) is not None:
            self._boxes[name].interrupted_at = self._clock()
            self._collect(name)

    def expire(self) -> None:
        for name, box in list(self._boxes.items()):
            if self._clock() - self._used_at(name) > UNUSED_S:
                self._delete(name)
            elif box.unused_bytes and self._clock() - box.interrupted_at > IDLE_S:
                self._collect(name, dropped=None)

    def _upload(self, name: str, peer_id: str) -> set[str]:
        if name not in self._boxes or peer_id not in self._boxes[name].uploads:
            raise PeerRefused("no upload has begun")
        return self._boxes[name].uploads[peer_id]

    def _make_room(self, name: str, num_bytes: int, may_evict: bool = True) -> None:
        """Delete interrupted uploads, and then the same owner's idle runs if that helps. No run displaces another
        owner's."""
        if self.used_bytes + num_bytes > self.quota_bytes:
            self._drop_unused()
        missing = self.used_bytes + num_bytes - self.quota_bytes
        if missing <= 0:
            return
        owner = name.partition(".")[0]
        older = [
            other
            for other, box in self._boxes.items()
            if may_evict
            and other != name
            and other.partition(".")[0] == owner
            and not box.uploads
            and self._clock() - self._used_at(other) > IDLE_S
        ]
        if sum(self._boxes[other].num_bytes for other in older) < missing:
            free = format_bytes(max(0, self.quota_bytes - self.used_bytes))
            raise PeerRefused(
                f"the mailbox is full: {format_bytes(num_bytes)} are needed, and {free} of its "
                f"{format_bytes(self.quota_bytes)} are free"
            )
        for other in sorted(older, key=self._used_at):
            if missing > 0:
                missing -= self._boxes[other].num_bytes
                self._delete(other)

    def _used_at(self, name: str) -> float:
        return (self._folder / name).stat().st_mtime

    def _drop_unused(self) -> None:
        for name in [name for name, box in self._boxes.items() if box.unused_bytes]:
            self._collect(name, dropped=None)

    def _collect(self, name: str, dropped: Collection[str] | None = ()) -> None:
        """Delete those of the `dropped` pieces that the box does not use, or with None all such. Count the rest."""
        box = self._boxes[name]
        head = self.head(name)
        folder = self._folder / name
        used = head.pieces.union(*box.uploads.values())
        box.unused_bytes = 0
        for path in [*folder.glob("pieces/*"), *folder.glob(".*.tmp")]:
            if path.name in used:
                continue
            if dropped is None or path.name in dropped or path.suffix == ".tmp":
                path.unlink()
            else:
                box.unused_bytes += _counted(path.stat().st_size)
        if not (head.generation or box.uploads or box.unused_bytes):
            return self._delete(name)
        box.num_bytes = sum(_counted(path.stat().st_size) for path in folder.rglob("*") if path.is_file())

    def _delete(self, name: str) -> None:
        shutil.rmtree(self._folder / name, ignore_errors=True)
        del self._boxes[name]


def _counted(num_bytes: int) -> int:
    return max(num_bytes, BLOCK_BYTES)

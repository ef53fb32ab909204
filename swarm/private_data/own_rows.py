"""Identifies a peer's own text by its parsed rows, and measures how much of it an edit has changed.

The hashes of single rows would confirm a guessed row, so they stay in the run's folder. Other peers learn only one
digest of all rows together, which differs between runs, and the number of new tokens.
"""

import contextlib
import hashlib
from array import array
from collections.abc import Iterable, Sequence
from itertools import islice

from swarm.data.base.sample import Sample
from swarm.errors import HomeError
from swarm.home.run_store import RunStore
from swarm.host.files import atomic_write
from swarm.network.wire.records import DeclaredText

MAX_ROWS = 2**17
"""A larger text is represented by the rows with the lowest hashes, which are a random sample"""
KEPT_VERSIONS = 8


class RowHashes:
    """The distinct rows of a text. A row is an example, or a line of a document."""

    def __init__(self, run_id: str) -> None:
        self._salt = run_id.encode()
        self._sizes: dict[int, int] = {}
        """Bytes by hash, in the order of the files"""
        self._highest = 2**64
        self.num_bytes = 0

    def add(self, sample: Sample) -> None:
        if sample.kind == "text":
            rows = sample.text.splitlines()
        else:
            rows = [f"{sample.prompt}\0{sample.text}".replace("\r\n", "\n").replace(r"\r\n", r"\n")]
        for row in filter(None, map(str.strip, rows)):
            content = row.encode("utf-8", "surrogatepass")
            self.num_bytes += len(content)
            row_hash = int.from_bytes(hashlib.blake2b(self._salt + content, digest_size=8).digest())
            if row_hash <= self._highest:
                self._sizes[row_hash] = len(content)
                self._shrink(above=2 * MAX_ROWS)

    def sizes(self) -> dict[int, int]:
        self._shrink(above=MAX_ROWS)
        return self._sizes

    def _shrink(self, *, above: int) -> None:
        if len(self._sizes) > above:
            self._highest = sorted(self._sizes)[MAX_ROWS - 1]
            self._sizes = {row_hash: size for row_hash, size in self._sizes.items() if row_hash <= self._highest}


class OwnRows:
    """The version of its text that a peer has now."""

    def __init__(self, rows: RowHashes, tokens: int, store: RunStore) -> None:
        self._sizes = rows.sizes()
        self._folder = store.row_hashes
        self._new_tokens: dict[str, int] = {}
        self.declared = DeclaredText(
            tokens=tokens,
            num_bytes=max(1, rows.num_bytes),
            num_rows=len(self._sizes),
            fingerprint=_fingerprint(self._sizes),
        )

    def save(self) -> None:
        """Store the hashes, with which a later version is compared."""
        with contextlib.suppress(HomeError, OSError):  # without them, the next version counts as new
            self._folder.mkdir(mode=0o700, exist_ok=True)
            atomic_write(self._folder / self.declared.fingerprint, array("Q", self._sizes).tobytes())
            for path in sorted(self._folder.iterdir(), key=lambda path: path.stat().st_mtime)[:-KEPT_VERSIONS]:
                path.unlink()

    def new_tokens(self, listed: DeclaredText) -> int:
        """The tokens in rows that another version lacks. All of them if its rows are unknown."""
        if listed.key not in self._new_tokens:
            old = set(self._rows_of(listed))
            highest = max(old) if len(old) >= MAX_ROWS else 2**64
            compared = sum(size for row_hash, size in self._sizes.items() if row_hash <= highest)
            kept = sum(self._sizes.get(row_hash, 0) for row_hash in old)
            self._new_tokens[listed.key] = round(self.declared.tokens * (1 - kept / max(1, compared)))
        return self._new_tokens[listed.key]

    def _rows_of(self, listed: DeclaredText) -> Sequence[int]:
        """A new computer has no stored hashes, but can still recognize a version to which rows were appended."""
        stored = array("Q")
        with contextlib.suppress(OSError, ValueError):
            stored.frombytes((self._folder / listed.fingerprint).read_bytes())
        first_rows = array("Q", islice(self._sizes, listed.num_rows))
        return next((rows for rows in (stored, first_rows) if _fingerprint(rows) == listed.fingerprint), [])


def _fingerprint(hashes: Iterable[int]) -> str:
    content = b"".join(row_hash.to_bytes(8) for row_hash in sorted(hashes))
    return hashlib.blake2b(content, digest_size=6).hexdigest()

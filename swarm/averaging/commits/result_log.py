"""Keeps the results of one fragment's rounds on disk, while this peer or another one may have to replay them.

Writing all results would wear out the disk. So writing begins when a peer misses a round or catches up, and the files
are deleted when it is back, or once they are as large as the state: by then a download is cheaper than a replay.

A state in files consists of a checkpoint and the results since (state_source.py). Those are always written, in a
seekable form, and stay for as long as a state reads them. Their commits are stored too, so that a peer that was killed
replays them even if no other peer has them.
"""

import contextlib
import hashlib
import json
import logging
import re
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

from swarm.averaging.commits.messages import Commit
from swarm.codec.seekable import SeekablePart
from swarm.errors import BadMessage
from swarm.host.blobs import Blob, LazyBytes
from swarm.host.hardware.write_budget import ALL_WRITES, PRECAUTION_BYTES, DailyAllowance
from swarm.host.spool import Spool
from swarm.network.wire import records

MAX_LOGGED_STATES = 3
"""The limit of a log, in sizes of the state. A download stays within it if results take up to 3/4 of its rate"""
MAX_WAITING_PEERS = 256
SEEKABLE_SUFFIX = ".seek"

log = logging.getLogger(__name__)


class _File(NamedTuple):
    version: int
    name: str
    size: int


class ResultLog:
    """Keeps the results of rounds on disk, for peers that catch up.

    The `allowance` limits the writes for peers that are only absent."""

    def __init__(self, spool: Spool, fragment: int, state_bytes: int, allowance: DailyAllowance | None = None) -> None:
        self._allowance = allowance or DailyAllowance(PRECAUTION_BYTES)
        self._spool = spool
        self._prefix = f"result-{fragment}-"
        self._state_bytes = state_bytes
        self._files: dict[str, _File] = {}
        """The files, by the hashes of their results"""
        for name, size in spool.sizes(self._prefix).items():
            if found := re.fullmatch(r"(\d+)-(\w+)", name.removeprefix(self._prefix).removesuffix(SEEKABLE_SUFFIX)):
                self._files[found[2]] = _File(int(found[1]), name, size)
        self._commit_prefix = f"commit-{fragment}-"
        numbers = (name.removeprefix(self._commit_prefix) for name in spool.sizes(self._commit_prefix))
        self._commit_versions = set(map(int, filter(str.isdecimal, numbers)))
        self._wanted_bytes: dict[str, int] = {}
        """How many more bytes of results are written for each peer"""
        self._is_requested = False
        """Whether a peer has asked for results since the last commit"""
        self._newest: Commit | None = None
        self._newest_results: Mapping[str, Blob] = {}
        """Only the next commit shows whether every member has received these"""
        self._newest_bytes = 0
        self._in_use: WeakValueDictionary[str, SeekablePart] = WeakValueDictionary()

    def __contains__(self, result_hash: str) -> bool:
        return result_hash in self._files or result_hash in self._newest_results

    def keep(self, peer_id: str = "") -> None:
        """Record that a peer needs the results from here on, until it signs a commit."""
        self._is_requested = True
        self._wanted_bytes[peer_id if len(self._wanted_bytes) < MAX_WAITING_PEERS else ""] = self._state_bytes

    def versions_after(self, version: int) -> int:
        return len({file.version for file in self._files.values() if file.version > version})

    def bytes_after(self, version: int) -> int:
        return sum(file.size for file in self._files.values() if file.version > version)

    def has_room(self, num_bytes: int, *, after: int) -> bool:
        """Whether that many bytes can be added without losing the results that follow the version `after`."""
        fits = self.bytes_after(after) + num_bytes <= MAX_LOGGED_STATES * self._state_bytes
        return fits and self._spool.has_room(num_bytes)

    async def read(self, result_hash: str) -> Blob | None:
        file = self._files.get(result_hash)
        if file is None:
            return self._newest_results.get(result_hash)
        with contextlib.suppress(OSError):
            data = await self._spool.run(partial(self._read_file, file))
            if hashlib.sha256(data).hexdigest() == result_hash:
                return data
        await self._remove([result_hash])
        return None

    def _read_file(self, file: _File) -> bytes:
        data = self._spool.read(file.name, file.size)
        return SeekablePart(data).to_wire() if file.name.endswith(SEEKABLE_SUFFIX) else data

    async def append(self, version: int, result_hash: str, seekable: bytes) -> SeekablePart:
        """Write a result for a state in files, and keep it for as long as the returned part lives. Raises OSError."""
        if (equal := self._in_use.get(result_hash)) is not None:
            part = SeekablePart(seekable)
            return equal if equal.shape == part.shape else part
        if not self._spool.has_room(len(seekable)):
            await self.clear(until=version - 1)
        await self._trim()
        await self._remove([result_hash])
        file = _File(version, f"{self._prefix}{version}-{result_hash}{SEEKABLE_SUFFIX}", len(seekable))
        try:
            await self._spool.run(lambda: self._spool.write(file.name, seekable))
        finally:
            self._files[result_hash] = file
        part = SeekablePart(LazyBytes(file.size, partial(self._spool.read, file.name)), file.name)
        self._in_use[result_hash] = part
        return part

    async def store_commit(self, commit: Commit, digest: str) -> None:
        """Write a commit whose results were appended, with the digest of the state that it makes. Raises OSError."""
        version = commit.proposal.version
        name = f"{self._commit_prefix}{version}"
        content = json.dumps({"commit": commit.document, "digest": digest}, separators=(",", ":")).encode()

        def write() -> None:
            self._spool.remove(name)
            self._spool.write(name, content)

        self._commit_versions.add(version)
        await self._spool.run(write)

    def num_commits_after(self, version: int) -> int:
        return sum(stored > version for stored in self._commit_versions)

    async def stored_commit(self, version: int) -> tuple[Commit, str] | None:
        """What `store_commit` has written, if it and all its results are intact."""
        if version not in self._commit_versions:
            return None
        try:
            stored = json.loads(await self._spool.run(lambda: self._spool.open(f"{self._commit_prefix}{version}")[:]))
            commit = records.parse(Commit, stored["commit"])
            digest = str(stored["digest"])
        except OSError, ValueError, KeyError, TypeError, BadMessage:
            return None
        for result in commit.results:
            if await self.read(result.hash) is None:
                return None
        return commit, digest

    async def keep_for_absent_peers(self, commit: Commit, results: Mapping[str, Blob]) -> None:
        """Write the results of the previous commit if an absent peer may need them, and hold these, by hash."""
        if self._newest is not None:
            absent = dict.fromkeys(self._newest.signers - commit.signers, self._state_bytes)
            self._wanted_bytes = {
                peer_id: left - self._newest_bytes
                for peer_id, left in (self._wanted_bytes | absent).items()
                if left > 0 and peer_id not in commit.signers
            }
            size = sum(map(len, self._newest_results.values()))
            is_affordable = not size or ALL_WRITES.allows(size)
            if self._wanted_bytes and is_affordable and (self._is_requested or self._allowance.spend(size)):
                await self.flush()
            else:
                await self.clear(until=commit.proposal.version)
        self._is_requested = False
        self._newest = commit
        self._newest_bytes = sum(map(len, results.values()))
        self._newest_results = {key: data for key, data in results.items() if key not in self._in_use}

    async def flush(self) -> None:
        """Write the results of the newest commit."""
        if self._newest is not None:
            await self.write(self._newest.proposal.version, self._newest_results)

    async def write(self, version: int, results: Mapping[str, Blob]) -> None:
        """Add results, and delete the oldest beyond the limit. Those that the disk has no room for are left out."""
        new = {
            key: _File(version, f"{self._prefix}{version}-{key}", len(data))
            for key, data in results.items()
            if key not in self._files
        }
        if not new or not self._spool.has_room(sum(file.size for file in new.values())):
            return

        def write_all() -> None:
            for key, file in new.items():
                self._spool.write(file.name, results[key][:])

        try:
            await self._spool.run(write_all)
        except OSError as error:
            log.warning("the results of version %d were not written: %s", version, error)
        finally:
            self._files |= new  # `read` finds out which of them are incomplete
        await self._trim()

    async def clear(self, *, until: int) -> None:
        """Delete the results up to a version. Later ones belong to a download that may be resumed."""
        await self._remove([key for key, file in self._files.items() if file.version <= until])
        oldest = min((file.version for file in self._files.values()), default=until + 1)
        if unused := {version for version in self._commit_versions if version < min(oldest, until + 1)}:
            self._commit_versions -= unused
            await self._spool.run(lambda: self._spool.remove(*(f"{self._commit_prefix}{one}" for one in unused)))

    async def _trim(self) -> None:
        excess = self.bytes_after(0) - MAX_LOGGED_STATES * self._state_bytes
        if excess <= 0:
            return
        oldest = []
        for key in sorted(self._files, key=lambda key: self._files[key].version):
            if excess <= 0:
                break
            oldest.append(key)
            excess -= self._files[key].size
        await self._remove(oldest)

    async def _remove(self, hashes: list[str]) -> None:
        names = [self._files.pop(key).name for key in hashes if key in self._files and key not in self._in_use]
        if names:
            await self._spool.run(lambda: self._spool.remove(*names))

"""Keeps the results of one fragment's rounds on disk, while this peer or another one may have to replay them.

Writing all results would wear out the disk. So writing begins when a peer misses a round or catches up, and the files
are deleted once as many bytes as the state has have followed: by then a download is cheaper than a replay.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import re
from collections.abc import Mapping
from typing import NamedTuple

from swarm.averaging.commits.messages import Commit
from swarm.host.spool import Spool

MAX_LOGGED_STATES = 3
"""The limit of a log, in sizes of the state. A download stays within it if results take up to 3/4 of its rate"""

log = logging.getLogger(__name__)


class _File(NamedTuple):
    version: int
    name: str
    size: int


class ResultLog:
    def __init__(self, spool: Spool, fragment: int, state_bytes: int) -> None:
        self._spool = spool
        self._prefix = f"result-{fragment}-"
        self._state_bytes = state_bytes
        self._files: dict[str, _File] = {}
        """by the hash of the result"""
        for name, size in spool.sizes(self._prefix).items():
            if found := re.fullmatch(r"(\d+)-(\w+)", name.removeprefix(self._prefix)):
                self._files[found[2]] = _File(int(found[1]), name, size)
        self._wanted_bytes = 0
        """how many more bytes of results are written"""
        self._newest: Commit | None = None
        self._newest_results: Mapping[str, bytes] = {}
        """Only the next commit shows whether every member has received these"""

    def __contains__(self, result_hash: str) -> bool:
        return result_hash in self._files or result_hash in self._newest_results

    def keep(self) -> None:
        """Record that a peer needs the results from here on."""
        self._wanted_bytes = self._state_bytes

    def versions_after(self, version: int) -> int:
        return len({file.version for file in self._files.values() if file.version > version})

    def bytes_after(self, version: int) -> int:
        return sum(file.size for file in self._files.values() if file.version > version)

    def has_room(self, num_bytes: int, *, after: int) -> bool:
        """Whether that many bytes can be added without losing the results that follow the version `after`."""
        fits = self.bytes_after(after) + num_bytes <= MAX_LOGGED_STATES * self._state_bytes
        return fits and self._spool.has_room(num_bytes)

    async def read(self, result_hash: str) -> bytes | None:
        file = self._files.get(result_hash)
        if file is None:
            return self._newest_results.get(result_hash)
        with contextlib.suppress(OSError):
            data = await self._spool.run(lambda: self._spool.read(file.name, file.size))
            if hashlib.sha256(data).hexdigest() == result_hash:
                return data
        await self._remove([result_hash])
        return None

    async def on_commit(self, commit: Commit, results: Mapping[str, bytes]) -> None:
        """This peer has applied a commit, whose `results` are given by their hashes."""
        if self._newest is not None:
            if self._newest.signers - commit.signers:
                self.keep()
            if self._wanted_bytes > 0:
                self._wanted_bytes -= sum(map(len, self._newest_results.values()))
                await self.write(self._newest.proposal.version, self._newest_results)
            else:
                await self.clear(until=commit.proposal.version)
        self._newest = commit
        self._newest_results = results

    async def write(self, version: int, results: Mapping[str, bytes]) -> None:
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
                self._spool.write(file.name, results[key])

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

    async def _trim(self) -> None:
        excess = self.bytes_after(0) - MAX_LOGGED_STATES * self._state_bytes
        oldest = []
        for key in sorted(self._files, key=lambda key: self._files[key].version):
            if excess <= 0:
                break
            oldest.append(key)
            excess -= self._files[key].size
        await self._remove(oldest)

    async def _remove(self, hashes: list[str]) -> None:
        if names := [self._files.pop(key).name for key in hashes if key in self._files]:
            await self._spool.run(lambda: self._spool.remove(*names))

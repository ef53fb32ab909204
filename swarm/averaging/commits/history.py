"""Results of recent rounds, by hash, and the commits that refer to them. With these a peer can catch up a few rounds
without downloading the whole state."""

import asyncio
import json
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from swarm.averaging.commits.messages import Commit
from swarm.averaging.state.contribution import KeptShares
from swarm.averaging.state.contributor_history import PRESENT_VERSIONS
from swarm.errors import BadMessage
from swarm.host.blobs import Blob, sha256_of
from swarm.network.wire import records

KEPT_BYTES = 512 * 1024 * 1024
KEPT_COMMITS = 256
"""The most commits of one fragment. After a network split, peers can tell which contributions each history includes
only as far back as this"""
COMMITS_AT_ONCE = 32
"""The most commits in one answer"""
SEEN_HISTORIES = 4
"""A peer may pass through several histories before it returns to one, whose commits it must still have then"""
SEEN_BYTES = 16 * 1024 * 1024
"""The limit on the kept commits of other histories of one fragment, since any peer can send them"""


class ResultStore:
    """Results by their SHA-256; the newest ones, up to `kept_bytes` in all."""

    def __init__(self, kept_bytes: int = KEPT_BYTES) -> None:
        self._kept_bytes = kept_bytes
        self._bytes = 0
        self._by_hash: OrderedDict[str, Blob] = OrderedDict()
        self._awaited: dict[str, list[asyncio.Future[None]]] = {}

    def put(self, data: Blob) -> str:
        key = sha256_of(data)
        if key not in self._by_hash:
            self._by_hash[key] = data
            self._bytes += len(data)
            while self._bytes > self._kept_bytes and len(self._by_hash) > 1:
                self._bytes -= len(self._by_hash.popitem(last=False)[1])
            for arrived in self._awaited.get(key, ()):
                if not arrived.done():
                    arrived.set_result(None)
        return key

    async def arrival(self, key: str, *, timeout_s: float) -> bool:
        """Wait for a result that another peer is sending. Returns False on timeout."""
        if key in self._by_hash:
            return True
        arrived = asyncio.get_running_loop().create_future()
        waiting = self._awaited.setdefault(key, [])
        waiting.append(arrived)
        try:
            await asyncio.wait_for(arrived, timeout_s)
        except TimeoutError:
            return False
        finally:
            waiting.remove(arrived)
            if not waiting:
                self._awaited.pop(key, None)
        return True

    def get(self, key: str) -> Blob | None:
        return self._by_hash.get(key)


@dataclass(frozen=True)
class Reconciliation:
    """Which of a peer's own contributions are in another history, to which it is about to switch. Contributions are
    named by the id of their proposal. Made by averaging/catch_up/reconcile.py."""

    known: frozenset[str] = frozenset()
    """All contributions in this peer's own history when the two were compared. Later ones were not looked at"""
    absorbed: tuple[str, ...] = ()
    """The contributions that were in no known commit so far, and are in the new history"""
    kept: Mapping[str, KeptShares] = field(default_factory=dict, kw_only=True)
    """How much of each absorbed contribution its reducers have used, where its commit is known"""
    lost: tuple[str, ...] = ()
    """The contributions in this peer's own history that are not in the new one"""
    common: int | None = None
    """The newest version that both histories share, or None if it is unknown"""
    commits: tuple[Commit, ...] = ()
    """The commits of the new history, from the common version (or as far back as is known) up to its tip"""
    unattested: frozenset[str] = frozenset()
    """The signers of those commits that do not count for the tip, because too few of them confirm its digest"""
    is_vouched_for: bool = False
    """Whether a peer that this one knows has the tip, or a spare copy of it. In a private run, all peers are known"""


class _Packed:
    """An older commit as JSON, which takes less memory than the parsed message."""

    def __init__(self, commit: Commit) -> None:
        self.contributions = frozenset(commit.contributions)
        self.data = json.dumps(commit.document)

    def unpack(self) -> Commit:
        return records.parse(Commit, json.loads(self.data))


class CommitHistory:
    """One fragment's applied commits, and the digests of its versions, newest last."""

    def __init__(self) -> None:
        self._commits: OrderedDict[int, Commit | _Packed] = OrderedDict()
        self._seen: OrderedDict[str, _Packed] = OrderedDict()
        """The commit that made each digest, in histories that this peer has left or compared with its own"""
        self._digests: OrderedDict[int, str] = OrderedDict()
        self._reported: set[int] = set()
        """The versions of this history that the peer knows from others only. They serve to compare histories, but it
        does not attest them"""

    def copy(self) -> CommitHistory:
        other = CommitHistory()
        other._commits, other._digests = self._commits.copy(), self._digests.copy()
        other._reported = self._reported.copy()
        return other

    def add(self, commit: Commit, digest: str) -> None:
        self._commits[commit.proposal.version] = commit
        self.saw(commit.proposal.version, digest)
        if isinstance(older := self._commits.get(commit.proposal.version - COMMITS_AT_ONCE), Commit):
            self._commits[older.proposal.version] = _Packed(older)
        while len(self._commits) > KEPT_COMMITS:
            self._commits.popitem(last=False)

    def saw(self, version: int, digest: str) -> None:
        self._digests[version] = digest
        self._reported.discard(version)
        while len(self._digests) > KEPT_COMMITS * 4:
            self._reported.discard(self._digests.popitem(last=False)[0])

    def attests(self, version: int, digest: str) -> bool:
        """Whether this peer has had that state itself, so that it can attest it."""
        return self._digests.get(version) == digest and version not in self._reported

    def includes(self, version: int, digest: str) -> bool:
        """Whether that state belongs to this history, as far as this peer or others know."""
        return self._digests.get(version) == digest

    def commit(self, version: int) -> Commit | None:
        commit = self._commits.get(version)
        return commit.unpack() if isinstance(commit, _Packed) else commit

    def note(self, commits: Sequence[Commit], digest: str) -> None:
        """Keep consecutive commits of another history, of which the last one made the state with this digest. The other
        peers may have forgotten them by the time that this one has downloaded that history, or returns to it."""
        for commit, made in _with_digests(commits, digest):
            self._seen[made] = _Packed(commit)
            self._seen.move_to_end(made)
        size = sum(len(packed.data) for packed in self._seen.values())
        while len(self._seen) > SEEN_HISTORIES * KEPT_COMMITS or size > SEEN_BYTES:
            size -= len(self._seen.popitem(last=False)[1].data)

    def noted(self, version: int, digest: str) -> list[Commit]:
        """The commits given to `note` that lead to this state, oldest first."""
        commits: list[Commit] = []
        while digest in self._seen and (commit := self._seen[digest].unpack()).proposal.version == version:
            commits.insert(0, commit)
            version -= 1
            digest = commit.proposal.base
        return commits

    def has_contributor(self, peer_id: str) -> bool:
        """Whether that peer has contributed to any commit that is kept."""
        return any(peer_id in commit.contributions for commit in self._commits.values())

    def contributors_at(self, version: int) -> dict[str, int]:
        """The recent contributors at an earlier version -> tokens of their newest contributions; as in
        `recent_contributors`, as far as the commits are kept."""
        tokens: dict[str, int] = {}
        for number in range(version - PRESENT_VERSIONS + 1, version + 1):
            commit = self.commit(number)
            if commit is not None:
                tokens |= {peer_id: commit.contributions[peer_id] for peer_id in sorted(commit.used)}
        return tokens

    def since(self, version: int, *, limit: int) -> list[Commit]:
        """Consecutive commits that follow `version`; empty if the next one is not kept."""
        commits: list[Commit] = []
        while len(commits) < limit and (commit := self.commit(version + 1)) is not None:
            commits.append(commit)
            version += 1
        return commits

    def leading_to(self, version: int, digest: str, *, include_reported: bool = False) -> list[Commit]:
        """The last commits before a state that this peer has had, at most `COMMITS_AT_ONCE`, oldest first. They go back
        as far as it had their states itself or, with `include_reported`, as far as it knows of them.

        The former are stored in checkpoints, so that a peer can still tell others after a restart which of their
        contributions its state includes."""
        commits: list[Commit] = []
        if not self.attests(version, digest):
            return commits
        while (self.includes if include_reported else self.attests)(version, digest) and len(commits) < COMMITS_AT_ONCE:
            commit = self.commit(version)
            if commit is None:
                break
            commits.insert(0, commit)
            version -= 1
            digest = commit.proposal.base
        return commits

    def remember(self, commits: Sequence[Commit], version: int, digest: str) -> None:
        """Take back what `leading_to` returned before a restart; ignored if it does not lead to this state."""
        if [commit.proposal.version for commit in commits] == list(range(version - len(commits) + 1, version + 1)):
            self._follow(commits, digest)

    def answer(self, asked: Mapping[str, Any]) -> bytes:
        """Answer a request for the commits `since` a version, or for those that led `to` a version with this `digest`.
        Raises BadMessage."""
        since = asked.get("since")
        to = asked.get("to")
        digest = asked.get("digest")
        if type(since) is int and since >= 0:
            commits = self.since(since, limit=COMMITS_AT_ONCE)
        elif type(to) is int and isinstance(digest, str):
            commits = self.leading_to(to, digest, include_reported=True)
        else:
            raise BadMessage("a request for commits that does not say which ones")
        return json.dumps({"commits": [commit.document for commit in commits]}, separators=(",", ":")).encode()

    def switch_history(self, found: Reconciliation, version: int, digest: str) -> None:
        """Switch to another history with this tip. Forgets all versions that may not belong to it."""
        common = -1 if found.common is None else found.common
        for key in self._commits:
            if key > common and (commit := self.commit(key)) is not None:
                self.note([commit], self._digests.get(key, ""))
        self._commits = OrderedDict((key, commit) for key, commit in self._commits.items() if key <= common)
        self._digests = OrderedDict((key, known) for key, known in self._digests.items() if key <= common)
        self._reported = {key for key in self._reported if key <= common}
        self._follow(found.commits, digest)
        self._reported |= {commit.proposal.version for commit in found.commits}
        self.saw(version, digest)

    def _follow(self, commits: Sequence[Commit], digest: str) -> None:
        """Add consecutive commits, of which the last one made the state with this digest."""
        for commit, made in _with_digests(commits, digest):
            self.add(commit, made)


def _with_digests(commits: Sequence[Commit], last: str) -> Iterator[tuple[Commit, str]]:
    """Consecutive commits, each with the digest that it made."""
    return zip(commits, [*(commit.proposal.base for commit in commits[1:]), last], strict=False)  # there may be none

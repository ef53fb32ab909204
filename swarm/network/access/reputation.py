"""What this peer has found out about the work of others, by doing a small part of it again.

Each peer goes by its own checks alone. What others say of a peer only makes this one check it more often, so a false
accusation costs some computing and nothing else. Checks decide with whom this peer works: whom it invites, whose
invitations it takes, and who gets its microbatches. They never decide which commits are valid, so peers that have found
different things still agree on the weights.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from swarm.events import Event, Warning
from swarm.network.wire.records import MAX_CAUGHT

FAILURES = 2
"""failed checks after which a peer is caught. One alone may be an accident, unless others have caught that peer too"""
EVASIONS = 5
"""times in a row that a living peer does not show its work, after which it is caught. It may have started again"""
CLEARED = 8
"""checks in a row that a suspect passes until it counts as any other peer"""
ACCUSED_RATE = 0.5
"""the least part of its work that is checked of a peer that others have caught"""
CAUGHT_S = 24 * 3600.0
"""after this time a peer gets another chance: its memory may have been faulty, and replaced"""
KEPT_RECORDS = 1024


@dataclass
class _Record:
    """Of one peer."""

    failures: int = 0
    passed: int = 0
    """checks in a row, while it is a suspect"""
    evasions: int = 0
    """in a row"""
    caught_at: float | None = None


class Reputation:
    """`clock` in seconds."""

    def __init__(self, emit: Callable[[Event], None], *, clock: Callable[[], float] = time.monotonic) -> None:
        self._emit, self._clock = emit, clock
        self._records: OrderedDict[str, _Record] = OrderedDict()
        self._accusations: OrderedDict[str, frozenset[str] | None] = OrderedDict()
        """accuser -> whom its last status named. None: somebody whom it had named passed all checks, so its word counts
        no more. These are apart from the records, or a crowd of accusers could make this peer forget whom it caught"""

    def check_rate(self, peer_id: str, usual: float) -> float:
        """The part of a peer's work to check, from 0 to 1."""
        record = self._records.get(peer_id)
        if record is not None and (record.failures or record.evasions):
            return 1.0
        return max(usual, ACCUSED_RATE) if self._accusers(peer_id) else usual

    def is_caught(self, peer_id: str) -> bool:
        """Has that peer failed so many checks that this one does not work with it?"""
        record = self._records.get(peer_id)
        if record is None or record.caught_at is None:
            return False
        if self._clock() - record.caught_at > CAUGHT_S:
            del self._records[peer_id]
            return False
        return True

    def caught(self) -> list[str]:
        """The peers that were caught last, for this peer's status."""
        return [peer_id for peer_id in list(self._records) if self.is_caught(peer_id)][-MAX_CAUGHT:]

    def passed(self, peer_id: str) -> None:
        """Work of that peer was done again, and was right."""
        accusers = self._accusers(peer_id)
        if peer_id not in self._records and not accusers:
            return
        record = self._record(peer_id)
        if record.caught_at is not None:
            return
        record.passed, record.evasions = record.passed + 1, 0
        if record.passed >= CLEARED:
            self._accusations.update(dict.fromkeys(accusers))
            del self._records[peer_id]

    def failed(self, peer_id: str, what: str, *, is_certain: bool = False) -> None:
        """Work of that peer was done again, and was wrong. `what`: for the user, such as "results of rounds".
        `is_certain`: the peer has signed something that no rounding or accident of this one explains."""
        record = self._record(peer_id)
        record.failures, record.passed = record.failures + 1, 0
        if is_certain or record.failures >= FAILURES or self._accusers(peer_id):
            self._catch(peer_id, record, f"has sent wrong {what}")

    def evaded(self, peer_id: str, what: str) -> None:
        """That peer is alive, and did not show what its work was made from."""
        record = self._record(peer_id)
        record.evasions, record.passed = record.evasions + 1, 0
        if record.evasions >= (FAILURES if self._accusers(peer_id) else EVASIONS):
            self._catch(peer_id, record, f"does not show how it makes {what}")

    def on_accused(self, accuser: str, peer_ids: Iterable[str]) -> None:
        """The status of another peer, which has trained, says whom it has caught."""
        if self._accusations.get(accuser, frozenset()) is None or self.is_caught(accuser):
            return
        self._accusations[accuser] = frozenset(peer_ids)
        self._accusations.move_to_end(accuser)
        while len(self._accusations) > KEPT_RECORDS:
            self._accusations.popitem(last=False)

    def _accusers(self, peer_id: str) -> list[str]:
        return [accuser for accuser, named in self._accusations.items() if named and peer_id in named]

    def _catch(self, peer_id: str, record: _Record, why: str) -> None:
        if record.caught_at is None:
            record.caught_at = self._clock()
            self._emit(Warning(
                f"{peer_id[-6:]} {why}: this peer works with it no more. If the machine is yours, check its memory and"
                " its version of swarm, and start this peer again"
            ))

    def _record(self, peer_id: str) -> _Record:
        record = self._records.setdefault(peer_id, _Record())
        self._records.move_to_end(peer_id)
        while len(self._records) > KEPT_RECORDS:
            self._records.popitem(last=False)
        return record

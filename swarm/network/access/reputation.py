"""The results of this peer's spot checks, in which it recomputes a small part of other peers' work.

Each peer relies only on its own checks. An accusation by another peer only increases the check rate, so a false
accusation costs some computing and nothing else. Checks decide which peers this one invites, accepts invitations from,
and sends microbatches to. They never decide which commits are valid, so peers with different results still agree on the
weights.
"""

import time
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from swarm.events import Bus, Warning
from swarm.network.access.peer_names import UNKNOWN_NAMES, PeerNames
from swarm.network.wire.records import MAX_CAUGHT

FAILURES = 2
"""The number of failed checks after which a peer is excluded. A single one may be an accident, unless others accuse
that peer too"""
EVASIONS = 5
"""The number of consecutive refusals to provide inputs after which a live peer is excluded. It may only have
restarted"""
CLEARED = 8
"""The number of consecutive checks that a suspect must pass to be cleared"""
ACCUSED_RATE = 0.5
"""The minimum share of work that is checked for a peer that others have caught"""
CAUGHT_S = 24 * 3600.0
"""After this time a peer gets another chance: its memory may have been faulty, and replaced"""
KEPT_RECORDS = 1024


@dataclass
class _CheckResults:
    """The check results of one peer."""

    failures: int = 0
    passed: int = 0
    """The number of consecutive passed checks while it is a suspect"""
    evasions: int = 0
    """The number of consecutive checks for which it provided no inputs"""
    caught_at: float | None = None


class Reputation:
    """Tracks which peers are suspects and which are excluded (caught). `clock` returns seconds."""

    def __init__(
        self,
        bus: Bus,
        *,
        clock: Callable[[], float] = time.monotonic,
        names: PeerNames = UNKNOWN_NAMES,
    ) -> None:
        self._bus = bus
        self._clock = clock
        self._names = names
        self._records: OrderedDict[str, _CheckResults] = OrderedDict()
        self._accusations: OrderedDict[str, frozenset[str] | None] = OrderedDict()
        """For each accuser, the peers that its last status named, or None if it is ignored because a peer that it
        accused was cleared. They are kept apart from the records, so that many accusers cannot evict caught peers"""

    def check_rate(self, peer_id: str, usual: float) -> float:
        """The share of a peer's work to check, from 0 to 1."""
        record = self._records.get(peer_id)
        if record is not None and (record.failures or record.evasions):
            return 1.0
        return max(usual, ACCUSED_RATE) if self._accusers(peer_id) else usual

    def is_caught(self, peer_id: str) -> bool:
        """Whether the peer has failed enough checks to be excluded."""
        record = self._records.get(peer_id)
        if record is None or record.caught_at is None:
            return False
        if self._clock() - record.caught_at > CAUGHT_S:
            del self._records[peer_id]
            return False
        return True

    def caught(self) -> list[str]:
        """The most recently caught peers, for this peer's status."""
        return [peer_id for peer_id in list(self._records) if self.is_caught(peer_id)][-MAX_CAUGHT:]

    def passed(self, peer_id: str) -> None:
        """Record that a peer has passed a check."""
        accusers = self._accusers(peer_id)
        if peer_id not in self._records and not accusers:
            return
        record = self._record(peer_id)
        if record.caught_at is not None:
            return
        record.passed += 1
        record.evasions = 0
        if record.passed >= CLEARED:
            self._accusations.update(dict.fromkeys(accusers))
            del self._records[peer_id]

    def failed(self, peer_id: str, what: str, *, is_certain: bool = False) -> None:
        """Record that a peer has failed a check. `what`: for the user, such as "results of rounds". `is_certain`: the
        peer has signed a result that no rounding or local fault explains."""
        record = self._record(peer_id)
        record.failures += 1
        record.passed = 0
        if is_certain or record.failures >= FAILURES or self._accusers(peer_id):
            self._catch(peer_id, record, f"has sent wrong {what}")

    def evaded(self, peer_id: str, what: str) -> None:
        """Record that a live peer did not provide the inputs of its work."""
        record = self._record(peer_id)
        record.evasions += 1
        record.passed = 0
        if record.evasions >= (FAILURES if self._accusers(peer_id) else EVASIONS):
            self._catch(peer_id, record, f"does not show how it makes {what}")

    def on_accused(self, accuser: str, peer_ids: Iterable[str]) -> None:
        """Record the peers that a contributor's status reports as caught."""
        if self._accusations.get(accuser, frozenset()) is None or self.is_caught(accuser):
            return
        self._accusations[accuser] = frozenset(peer_ids)
        self._accusations.move_to_end(accuser)
        while len(self._accusations) > KEPT_RECORDS:
            self._accusations.popitem(last=False)

    def _accusers(self, peer_id: str) -> list[str]:
        return [accuser for accuser, named in self._accusations.items() if named and peer_id in named]

    def _catch(self, peer_id: str, record: _CheckResults, why: str) -> None:
        if record.caught_at is None:
            record.caught_at = self._clock()
            self._bus.emit(
                Warning(
                    f"{self._names.of(peer_id)} {why}: this peer now excludes it. If the machine is yours, check its"
                    f" memory and its version of swarm, and start this peer again{self._names.remedy(peer_id)}"
                )
            )

    def _record(self, peer_id: str) -> _CheckResults:
        record = self._records.setdefault(peer_id, _CheckResults())
        self._records.move_to_end(peer_id)
        while len(self._records) > KEPT_RECORDS:
            self._records.popitem(last=False)
        return record

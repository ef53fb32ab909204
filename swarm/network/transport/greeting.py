"""The `hello` with which both sides begin a link, and what users are told if their releases cannot talk.

Peers link only if their protocol numbers are equal. Raise `PROTOCOL_NUMBER` with any change to a message, or to a
rule that all peers of a run must apply alike. No other code asks which release another peer has.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from swarm.errors import NobodyAnswers, PeerRefused
from swarm.events import UNHEARD, Bus, Warning
from swarm.network.access.membership import NOT_ADMITTED
from swarm.network.wire.keys import friendly_name
from swarm.network.wire.maddr import host_of
from swarm.units import printable
from swarm.version import VERSION

PROTOCOL_NUMBER = 11
MUST_UPDATE = "must update swarm"
"""The words in each error about a peer with another protocol"""
MAX_CLOCK_S = 1e12
HINT_LIMITS = {"forwards": 1, "depth": 16, "mailbox": 1, "keyless": 1}
"""Hint -> its highest value. `forwards`: the peer forwards links (nat/forwarder.py); `depth`: where its record is on
the tree of the run's peers (discovery/record_tree.py); `mailbox`: it has one (mailbox/server.py); `keyless`: it was
started with `--no-key` (access/address_keys.py)"""
MAX_MISMATCHES, MAX_UNKNOWN_HOSTS = 1000, 8
"""Anybody can greet with another number, so both the memory and the warnings about unknown peers are limited"""

_NAMED_PROTOCOL = re.compile(r"\(protocol ([0-9]{1,6})\)|we speak version (1) of the protocol")
"""The second form is the refusal of releases 0.1 to 0.9"""


@dataclass(frozen=True)
class Greeting:
    session: str
    time: float
    ticket: object
    hints: dict[str, int]


def write_greeting(*, session: str, now: float, ticket: str, hints: Mapping[str, int]) -> dict[str, Any]:
    optional = {key: value for key, value in {"ticket": ticket, **hints}.items() if value}
    return {"v": PROTOCOL_NUMBER, "session": session, "time": now, **optional}


def read_greeting(header: dict[str, Any]) -> Greeting:
    """Parse a greeting. Raises PeerRefused if the sender has another protocol, or the greeting is malformed."""
    if (theirs := other_protocol(header)) is not None:
        # With this prefix, releases from 0.2 on show the sentence and exit. Otherwise they would train on alone.
        ours = f"{NOT_ADMITTED}: the peer that you dialled has swarm {VERSION} (protocol {PROTOCOL_NUMBER})"
        remedy = "Update swarm; your runs are kept" if theirs < PROTOCOL_NUMBER else "Ask its user to update swarm"
        raise PeerRefused(f"{ours}. {remedy}")
    session = header.get("session")
    time = header.get("time")
    if not (
        header.get("v") == PROTOCOL_NUMBER
        and isinstance(session, str)
        and len(session) <= 64
        and isinstance(time, (int, float))
        and abs(time) < MAX_CLOCK_S
    ):
        raise PeerRefused("a malformed greeting")
    hints = {key: int(header[key]) for key, most in HINT_LIMITS.items() if header.get(key) in range(1, most + 1)}
    return Greeting(session, float(time), header.get("ticket", ""), hints)


def other_protocol(header: dict[str, Any]) -> int | None:
    """The protocol number in a greeting, if it is not this peer's."""
    number = header.get("v")
    return number if type(number) is int and 0 < number < 10**6 and number != PROTOCOL_NUMBER else None


def other_protocol_in(refusal: str) -> int | None:
    """The protocol number that a refusal names, if it is not this peer's."""
    found = _NAMED_PROTOCOL.search(refusal)
    return other_protocol({"v": int(found[1] or found[2])}) if found else None


def must_update(reasons: Iterable[str]) -> NobodyAnswers:
    """The error of a peer that cannot start without peers that have another protocol."""
    return NobodyAnswers(
        "the peers have different releases of swarm",
        why="\n        ".join(dict.fromkeys(reasons)),
        do="repeat this command after the update, which keeps all runs",
    )


class Mismatches:
    """Remembers the peers that have another protocol, and tells the user once who must update."""

    def __init__(self, bus: Bus = UNHEARD) -> None:
        self._bus = bus
        self.names: Mapping[str, str] = {}
        """What to call each peer that the user knows, by its id"""
        self._numbers: dict[str, int] = {}
        self._named: set[str] = set()
        self._unknown_hosts: set[str | None] = set()

    def note(self, peer_id: str, number: int, maddr: str = "") -> str:
        """Record a peer's protocol, and return the sentence that says who must update. `maddr`: where that peer is."""
        if len(self._numbers) >= MAX_MISMATCHES:
            del self._numbers[next(iter(self._numbers))]
        self._numbers[peer_id] = number
        host = host_of(maddr)
        who = self._describe(peer_id) + (f" at {host}" if host else "")
        if number < PROTOCOL_NUMBER:
            text = f"{who} {MUST_UPDATE}: it has an older release, which cannot connect to {VERSION}"
        else:
            text = f"you {MUST_UPDATE}: {who} has a newer release, which cannot connect to {VERSION}"
        advice = f"{text}. An update keeps all runs"
        if peer_id in self.names:
            if peer_id not in self._named:
                self._named.add(peer_id)
                self._bus.emit(Warning(advice, _topic(peer_id)))
        elif host not in self._unknown_hosts and len(self._unknown_hosts) < MAX_UNKNOWN_HOSTS:
            self._unknown_hosts.add(host)  # by host, since a command has another identity each time
            self._bus.emit(Warning(advice))
        return text

    def forget(self, peer_id: str) -> None:
        """Forget the mismatch of a peer that has greeted with this peer's protocol."""
        self._numbers.pop(peer_id, None)
        if peer_id in self._named:
            self._named.remove(peer_id)
            self._bus.emit(Warning(f"{self._describe(peer_id)} can connect again", _topic(peer_id), is_over=True))

    def remark(self, peer_id: str) -> str:
        """What a forwarder adds to its refusal, so that the asker learns why that peer is missing."""
        return f" (protocol {self._numbers[peer_id]})" if peer_id in self._numbers else ""

    def _describe(self, peer_id: str) -> str:
        return f"{printable(self.names.get(peer_id) or friendly_name(peer_id))} ({peer_id[-6:]})"


def _topic(peer_id: str) -> str:
    return f"update {peer_id[-6:]}"

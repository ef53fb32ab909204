"""The `hello` with which both sides begin a link: protocol version, session, clock, formats, ticket and hints."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from swarm.config import SPOKEN_FORMATS
from swarm.errors import PeerRefused

MAX_CLOCK_S = 1e12
HINT_LIMITS = {"forwards": 1, "depth": 16, "mailbox": 1}
"""Hint -> its highest value. `forwards`: the peer forwards links (nat/forwarder.py); `depth`: where its record is on
the tree of the run's peers (discovery/record_tree.py); `mailbox`: it has one (mailbox/server.py). A wrong hint costs a
few calls and nothing else"""


@dataclass(frozen=True)
class Greeting:
    session: str
    time: float
    format: int
    """the newest format that both sides speak"""
    ticket: object
    hints: dict[str, int]


def write_greeting(*, session: str, now: float, ticket: str, hints: Mapping[str, int]) -> dict[str, Any]:
    """`v` is the version of the links' own protocol."""
    optional = {key: value for key, value in {"ticket": ticket, **hints}.items() if value}
    return {"v": 1, "session": session, "time": now, "formats": list(SPOKEN_FORMATS), **optional}


def read_greeting(header: dict[str, Any]) -> Greeting:
    """Raises PeerRefused if this version cannot talk to the sender."""
    session, time = header.get("session"), header.get("time")
    if not (
        header.get("v") == 1
        and isinstance(session, str)
        and len(session) <= 64
        and isinstance(time, (int, float))
        and abs(time) < MAX_CLOCK_S
    ):
        raise PeerRefused("we speak version 1 of the protocol", do="use the same version of this program")
    hints = {key: int(header[key]) for key, most in HINT_LIMITS.items() if header.get(key) in range(1, most + 1)}
    return Greeting(session, float(time), common_format(header.get("formats")), header.get("ticket", ""), hints)


def common_format(theirs: object) -> int:
    """The newest format that this version and another peer speak. `theirs`: [oldest, newest]; release 0.1 says
    nothing. Raises PeerRefused if there is none."""
    if not (isinstance(theirs, list) and len(theirs) == 2 and all(type(number) is int for number in theirs)):
        return 1
    (oldest, newest), ours = theirs, SPOKEN_FORMATS
    if oldest > ours[1] or newest < ours[0]:
        raise PeerRefused(
            f"that peer speaks formats {oldest} to {newest}, this one {ours[0]} to {ours[1]}",
            do="update the older of the two",
        )
    return int(min(newest, ours[1]))

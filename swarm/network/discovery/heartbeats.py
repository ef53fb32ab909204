"""Encodes heartbeats: the first one contains a peer's whole status, the next ones only what has changed.

Most of a status is the same as a second ago, and half of the rest are digests, which no compression makes smaller. So
each heartbeat names the newest status of the receiver that its sender has (`have`, the first digits of a hash), and the
answer contains the difference to that one. After a restart on either side there is no common status, and the whole one
is sent again; so nothing needs to be agreed on or repaired. Addresses of third peers are passed on again after
`REPEAT_CONTACTS_S`, or when they have changed.
"""

import hashlib
import json
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import Field, model_validator

from swarm.errors import BadMessage
from swarm.network.wire.records import Contact, Status, Strict, parse

MAX_STATUS_BYTES = 64 * 1024
MAX_GOSSIP = 8
"""The most addresses of third peers in one heartbeat"""
KEPT = 3
"""The number of statuses that are remembered of each side, because heartbeats in both directions may cross"""
REPEAT_CONTACTS_S = 30.0

StatusHash = Annotated[str, Field(pattern=r"^([0-9a-f]{16})?$")]


class Heartbeat(Strict):
    status: dict[str, Any] | None = None
    """The whole status, or None if it is the one with the hash `base`, with the changes below"""
    base: StatusHash = ""
    changed: dict[str, Any] = {}
    gone: Annotated[list[str], Field(max_length=len(Status.model_fields))] = []
    """The fields that have their default value again"""
    have: StatusHash = ""
    """The hash of the newest status of the receiver that the sender has, or an empty string if it has none"""
    contacts: Annotated[list[Contact], Field(max_length=MAX_GOSSIP)] = []

    @model_validator(mode="after")
    def _is_one_or_the_other(self) -> Heartbeat:
        if (self.status is None) != bool(self.base):
            raise ValueError("either a status or a base")
        return self


@dataclass(frozen=True)
class HashedStatus:
    """A status in three equivalent forms. None of them is ever changed."""

    status: Status
    document: dict[str, Any]
    status_hash: str


class Heartbeats:
    """Remembers which statuses this peer and each other one have sent each other."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._mine: HashedStatus | None = None
        """The status that was sent last, kept because many peers are sent the same"""
        self._sent: dict[str, dict[str, HashedStatus]] = {}
        """The statuses that each peer was sent, by their hashes, the newest last"""
        self._received: dict[str, dict[str, HashedStatus]] = {}
        """The statuses that each peer has sent, by their hashes, the newest last"""
        self._have: dict[str, str] = {}
        """The hash of this peer's status that each other peer has acknowledged"""
        self._passed_on: dict[str, dict[str, tuple[list[str], float]]] = {}
        """For each peer, the third peers whose addresses it was sent, with those addresses and the time"""

    def encode(self, to: str, status: Status, contacts: list[Contact]) -> dict[str, Any]:
        """The heartbeat for the peer `to`, as plain data."""
        if self._mine is None or self._mine.status != status:
            self._mine = _hashed(json.loads(status.model_dump_json(exclude_defaults=True)))
        sent = self._sent.setdefault(to, {})
        base = self._have.get(to, "")
        old = sent.get(base)
        _keep(sent, self._mine)
        have = next(reversed(self._received.get(to, {})), "")
        if old is None:
            beat = Heartbeat(status=self._mine.document, have=have, contacts=contacts)
        else:
            new = self._mine.document
            before = old.document
            changed = {key: value for key, value in new.items() if key not in before or before[key] != value}
            gone = [key for key in before if key not in new]
            beat = Heartbeat(base=base, changed=changed, gone=gone, have=have, contacts=contacts)
        now = self._clock()
        recent = {peer: told for peer, told in self._passed_on.get(to, {}).items() if now - told[1] < REPEAT_CONTACTS_S}
        self._passed_on[to] = recent | {contact.peer_id: (contact.maddrs, now) for contact in contacts}
        return beat.model_dump(exclude_defaults=True)

    def decode(self, peer_id: str, beat: Heartbeat) -> Status | None:
        """The status that a peer sends. None if it changes one that is not known here: the next heartbeat will
        contain the whole status. Raises BadMessage if the result is no valid status."""
        self._have[peer_id] = beat.have
        received = self._received.setdefault(peer_id, {})
        if beat.status is not None:
            new = _hashed(beat.status)
        elif (old := received.get(beat.base)) is None:
            received.clear()
            return None
        elif not beat.changed and not beat.gone:
            new = old
        else:
            kept = {key: value for key, value in old.document.items() if key not in beat.gone}
            new = _hashed({**kept, **beat.changed})
        _keep(received, new)
        return new.status

    def news(self, to: str, contacts: Mapping[str, list[str]]) -> list[str]:
        """The `contacts` (peer id -> addresses) that were not sent to the peer `to` recently."""
        passed_on = self._passed_on.get(to, {})
        now = self._clock()
        return [
            peer
            for peer, maddrs in contacts.items()
            if peer not in passed_on or maddrs != passed_on[peer][0] or now - passed_on[peer][1] >= REPEAT_CONTACTS_S
        ]

    def keep_only(self, peer_ids: Container[str]) -> None:
        """Forget all other peers, because anybody who links to this peer can send a status. The next heartbeat to a
        forgotten peer contains the whole status."""
        memories: list[dict[str, Any]] = [self._sent, self._received, self._have, self._passed_on]
        for memory in memories:
            for stranger in [peer_id for peer_id in memory if peer_id not in peer_ids]:
                del memory[stranger]


def _hashed(document: dict[str, Any]) -> HashedStatus:
    """The hash is of the status as it is sent, so that both sides compute the same one. Raises BadMessage."""
    written = json.dumps(document, sort_keys=True).encode()
    if len(written) > MAX_STATUS_BYTES:
        raise BadMessage("a status is too large", why=f"the limit is {MAX_STATUS_BYTES} bytes")
    return HashedStatus(parse(Status, document), document, hashlib.sha256(written).hexdigest()[:16])


def _keep(statuses: dict[str, HashedStatus], newest: HashedStatus) -> None:
    statuses.pop(newest.status_hash, None)  # so that it is inserted again as the last one
    statuses[newest.status_hash] = newest
    while len(statuses) > KEPT:
        del statuses[next(iter(statuses))]

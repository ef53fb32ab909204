"""The table of known peers: their addresses, their newest statuses, and which of them are alive.

Anybody can invent any number of peers at any address. So a peer that others have only named is dialed once, and again
only when a living peer names it after `HEARSAY_S`. What a peer says of itself, and what the user has said, counts until
it is forgotten.

The table sends nothing and reads no clock of its own; peer_directory.py fills it.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from swarm.network.nat.reachability import OUTBOUND, PUNCHED
from swarm.network.wire.call_rates import CallRate, TokenBuckets
from swarm.network.wire.maddr import is_forwarded
from swarm.network.wire.records import Contact, Status

FEW = 16
"""With more peers than this, heartbeats and DHT updates are less frequent, so that they cost no more. The death of a
process is still noticed at once, because its link closes"""
MAX_SLOWNESS = 4.0
UNSURE_S = 2.0
"""How long a peer whose link has closed may take to confirm that it is alive"""
ALIVE_S = 4.5
"""A peer that is silent for longer than this, three heartbeats, is not alive, and nothing waits for it. If the
opener of a round loses its power, the round stands still for this long"""
FORGET_PEER_S = 120.0
"""A peer that is silent for longer than this is forgotten. The `REMEMBERED` ones that were heard last are kept, so that
a peer whose own connection was cut finds the others again"""
REMEMBERED = 32
MAX_PEERS = 1000
MAX_HEARSAY = 200
"""Peers that others have named and that have not sent a status themselves. Anybody can invent any number of them"""
HEARSAY_S = 60.0
"""How long a mention by another peer stays valid"""
THIS_MACHINE = "127.0.0.1"
NAMES = CallRate(0.5, burst=64)
"""The rate limit on the dials that one peer's mentions can cause"""


@dataclass(frozen=True)
class Hearsay:
    """Addresses of a peer as reported by other peers. They allow one dial."""

    maddrs: list[str]
    seen: str | None
    """The source host of the connection over which they were reported, or None if it is unknown"""


@dataclass
class KnownPeer:
    """What is known of one other peer. Times are on this peer's clock."""

    maddrs: list[str]
    """The addresses as reported by the peer or, before its first status, given by the user"""
    last_news_at: float
    """When it last sent a status or, before the first one, when another peer named it first"""
    reach: str = ""
    """Whether others can dial it, as reported by the peer or, before its first status, by other peers"""
    status: Status | None = None
    """The newest status that it has sent, or None if it has sent none"""
    last_active: Status | None = None
    """The newest status that it has sent while it took part in the run, and did not rest"""
    heard_at: float = float("-inf")
    """When that status came; -inf if its link has closed since"""
    seen: str | None = None
    """The source host of the connection over which it reported its addresses, or `THIS_MACHINE` if the user gave
    them"""
    hearsay_at: float = float("-inf")
    """When another peer last named it"""
    hearsay: Hearsay | None = None
    """What other peers have reported of it. It is None if none has, or if it was dialed since"""
    hearsay_dialed_at: float = float("-inf")
    tried_at: float = float("-inf")
    """When it was last sent a heartbeat"""
    lost_at: float = float("-inf")
    """When its link closed; -inf once the peer has answered or failed to"""
    forwarded: list[str] = field(default_factory=list)
    """Its addresses through forwarders, as reported by the peer or, while it is not alive, by other peers"""
    has_failed: bool = False
    """Whether the last request for its status has failed"""
    is_direct: bool = False
    """Whether its last status came over a direct link"""


class PeerTable:
    """What this peer knows of the other peers.

    `last_heard(peer_id)`: when anything last arrived from that peer, by the same clock."""

    def __init__(self, me: str, clock: Callable[[], float], last_heard: Callable[[str], float]) -> None:
        self._me = me
        self._clock = clock
        self._last_heard = last_heard
        self._known: dict[str, KnownPeer] = {}
        self._spoken: set[str] = set()
        """Peers that have sent a status"""
        self._naming = TokenBuckets()
        self._kept: frozenset[str] | None = None
        """The peers of `PeerDirectory.keep_linked`"""

    def alive(self) -> dict[str, Status]:
        """The other peers of this run that were heard in the last `ALIVE_S` (longer in a large swarm), without
        observers and resting peers. Any thread."""
        return {peer_id: status for peer_id, status in self.online().items() if status.rest is None}

    def resting(self) -> dict[str, Status]:
        """The peers that are online outside their hours. They only serve what is on their disks. Any thread."""
        return {peer_id: status for peer_id, status in self.online().items() if status.rest is not None}

    def online(self) -> dict[str, Status]:
        """The peers that are alive or resting. Any thread."""
        since = self._alive_since()
        return {
            peer_id: known.status
            for peer_id, known in list(self._known.items())
            if known.status is not None and self._was_heard(peer_id, known, since)
        }

    def silent(self) -> dict[str, Status]:
        """Peers of this run that are remembered and not alive, with their last status as such: dead, frozen, resting,
        or cut off from this peer. Any thread."""
        alive = self.alive()
        return {
            peer_id: known.last_active
            for peer_id, known in list(self._known.items())
            if known.last_active is not None and peer_id not in alive
        }

    def _alive_since(self) -> float:
        return self._clock() - ALIVE_S * self._slowness()

    def _was_heard(self, peer_id: str, known: KnownPeer, since: float) -> bool:
        """Anything that arrives is a sign of life, because heartbeats are late if a line is full. After its link has
        closed only a status is one: the rest may come from a new process."""
        return known.heard_at > since or (known.heard_at != float("-inf") and self._last_heard(peer_id) > since)

    def _is_alive(self, peer_id: str) -> bool:
        known = self._known.get(peer_id)
        return known is not None and known.status is not None and self._was_heard(peer_id, known, self._alive_since())

    def _slowness(self) -> float:
        """How many times longer heartbeats and time limits are than in a swarm of up to `FEW` peers. At most 4, which
        64 peers reach: with more, a dead peer would count as alive for too long."""
        return min(max(1.0, len(self._spoken) / FEW), MAX_SLOWNESS)

    def maddrs(self, peer_id: str) -> list[str]:
        return self._known[peer_id].maddrs if peer_id in self._known else []

    def reach_of(self, peer_id: str) -> str:
        return self._known[peer_id].reach if peer_id in self._known else ""

    def forwarded_maddrs(self, peer_id: str) -> list[str]:
        return self._known[peer_id].forwarded if peer_id in self._known else []

    def gone(self) -> set[str]:
        """Peers that are not alive although they could be heard: they have fallen silent, or do not answer at a public
        address. Any thread."""
        return set(self.silent()) | {
            peer_id
            for peer_id, known in list(self._known.items())
            if known.status is None and known.has_failed and known.reach not in (OUTBOUND, PUNCHED)
        }

    def heard_of_outbound(self) -> bool:
        """Whether a peer that cannot be dialed, and may be unreachable from here, was reported in the last
        `HEARSAY_S`."""
        now = self._clock()
        return any(
            known.reach == OUTBOUND and now - max(known.last_news_at, known.hearsay_at) < HEARSAY_S
            for known in self._known.values()
        )

    def add_contact(self, peer_id: str, maddrs: list[str], reach: str = "") -> None:
        """Add a peer that the user has named, or that this peer has met before. It is asked for its status with the
        next heartbeat, again and again."""
        if peer_id not in self._known and (peer_id == self._me or len(self._known) >= MAX_PEERS):
            return
        known = self._known.setdefault(peer_id, KnownPeer([], last_news_at=self._clock()))
        if known.status is None:
            known.reach = reach
        if maddrs and not self._is_alive(peer_id):  # what it says of itself is more reliable
            known.maddrs = maddrs
            known.seen = THIS_MACHINE
            known.forwarded = list(filter(is_forwarded, maddrs)) or known.forwarded

    def add_hearsay(self, peer_id: str, maddrs: list[str], reach: str, *, source: str, seen: str | None) -> None:
        """Add a peer that `source` has named, whose own connection comes from the host `seen`. It is asked for its
        status with the next heartbeat, once."""
        now = self._clock()
        known = self._known.get(peer_id) or KnownPeer([], last_news_at=now)
        if known.status is None:
            known.reach = reach
            known.hearsay_at = now
        is_new = peer_id not in self._known
        is_full = len(self._known) >= MAX_PEERS or len(self._known) - len(self._spoken) >= MAX_HEARSAY
        is_kept = self._is_kept(peer_id)
        if peer_id == self._me or (is_new and is_full and not is_kept) or self._is_alive(peer_id):
            return
        known.forwarded = list(filter(is_forwarded, maddrs)) or known.forwarded
        if self._is_worth_a_dial(known, maddrs, source) and (is_kept or self._naming.take(source, NAMES, now=now)):
            known.hearsay = Hearsay(maddrs, seen)
            self._known[peer_id] = known

    def _is_kept(self, peer_id: str) -> bool:
        return self._kept is not None and peer_id in self._kept

    def _is_worth_a_dial(self, known: KnownPeer, maddrs: list[str], source: str) -> bool:
        if known.hearsay is not None:
            return bool(maddrs and not known.hearsay.maddrs)
        if known.hearsay_dialed_at == float("-inf"):
            return True
        return self._clock() - known.hearsay_dialed_at >= HEARSAY_S and self._is_alive(source)

    def may_be_dialed(self, peer_id: str) -> bool:
        """Whether a peer is worth dialing. False if others have only named that peer, and it was dialed since. One
        behind a router may always be asked for: a third peer that is linked to it says where it is, or forwards the
        link."""
        known = self._known[peer_id]
        vouched_for = known.status is not None or bool(known.maddrs) or known.reach == PUNCHED
        return vouched_for or bool(known.forwarded) or known.hearsay is not None

    def _take_hearsay(self, peer_id: str) -> Hearsay | None:
        """Consume the addresses that other peers have reported for this peer."""
        known = self._known[peer_id]
        hearsay = known.hearsay
        known.hearsay = None
        if hearsay is not None:
            known.hearsay_dialed_at = self._clock()
        return hearsay

    def has_sent_status(self, peer_id: str) -> bool:
        """Whether that peer has sent a status. This is remembered for some minutes after it has left."""
        return peer_id in self._spoken

    def has_unasked_peers(self) -> bool:
        """Whether a peer in the table has neither sent a status nor been asked for one."""
        return any(known.status is None and known.tried_at == float("-inf") for known in self._known.values())

    def known(self) -> list[str]:
        """All peers in the table, alive or not."""
        return list(self._known)

    def contacts(self, peer_ids: Iterable[str], *, max_maddrs: int = 8) -> list[Contact]:
        """How to reach these peers, as far as it is known here, to be passed on."""
        return [
            Contact(peer_id=p, maddrs=self._known[p].maddrs[:max_maddrs], reach=self._known[p].reach)
            for p in peer_ids
            if p in self._known
        ]

    def is_confirming_loss(self) -> bool:
        """Whether a link has just closed, and its peer has not yet confirmed that it is alive."""
        return any(self._clock() - known.lost_at < UNSURE_S for known in self._known.values())

    def _note(self, peer_id: str, status: Status, *, seen: str | None = None) -> bool:
        """Keep a status that the peer itself has just sent, over a connection that comes from the host `seen`. False:
        there is no room for another peer."""
        if peer_id == self._me or not self._has_room_for(peer_id):
            return False
        now = self._clock()
        known = self._known.setdefault(peer_id, KnownPeer([], last_news_at=now))
        known.status, known.last_news_at, known.heard_at, known.lost_at = status, now, now, float("-inf")
        if status.rest is None:
            known.last_active = status
        known.reach = status.reach
        known.hearsay = None
        known.has_failed = False
        known.is_direct = seen is not None
        known.forwarded = list(filter(is_forwarded, status.maddrs))
        if status.maddrs:
            known.maddrs = status.maddrs
            known.seen = seen
        self._spoken.add(peer_id)
        return True

    def _lost(self, peer_id: str) -> None:
        """Its link has closed: it is not alive until it sends a status again."""
        known = self._known[peer_id]
        known.heard_at, known.lost_at = float("-inf"), self._clock()

    def _has_room_for(self, peer_id: str) -> bool:
        """A peer that sends a status replaces one that others have only named, or the one that is silent for
        longest."""
        if peer_id in self._known or len(self._known) < MAX_PEERS:
            return True
        oldest = min(
            self._known, key=lambda other: (self._known[other].status is not None, self._known[other].last_news_at)
        )
        if self._is_alive(oldest):
            return False
        self._drop(oldest)
        return True

    def forget(self, peer_id: str) -> None:
        """Remove a peer that no longer belongs to the run."""
        self._drop(peer_id)

    def _drop(self, peer_id: str) -> None:
        self._known.pop(peer_id, None)
        self._spoken.discard(peer_id)

    def _forget(self) -> None:
        now = self._clock()
        spoken = [peer_id for peer_id, known in self._known.items() if known.status is not None]
        kept = set(sorted(spoken, key=lambda peer_id: -self._known[peer_id].last_news_at)[:REMEMBERED])
        kept |= self._kept or set()
        for peer_id, known in list(self._known.items()):
            if now - max(known.last_news_at, known.hearsay_at) > FORGET_PEER_S and peer_id not in kept:
                self._drop(peer_id)

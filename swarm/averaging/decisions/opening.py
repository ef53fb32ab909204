"""Decides which round opens next, and whether this peer opens it now.

The fragments of a peer share its uplink and its memory. Rounds that travel together all arrive late, and leave nothing
to downloads or to the household. So rounds that are due wait in one `RoundQueue`. Members see the same rounds and
rates, and thus agree on its order without messages. For the round at its head, scheduler.py describes what this peer
sees, `decide` is a pure function of that, and the scheduler acts on the decision.
"""

import enum
import math
from collections.abc import Collection
from dataclasses import dataclass

LINE_SHARE = 0.5
"""Rounds may use the busiest uplink for this share of the time."""
FEWEST_RESTED_ROUNDS = 200
"""A run with fewer rounds needs every one that its uplinks can carry, so none waits beyond that share of the run."""
HEAD_S = 30.0
"""A fragment whose rounds fail for this long goes to the end of the queue."""
MIN_PATIENCE_S = 3.0
FOLLOW_ROLLBACK_S = 15.0
"""For this long, a peer tries to follow a history that may have the owner's rollback. Then it opens that round
itself."""


class OpeningDecision(enum.Enum):
    """Whether this peer opens a round, or why it waits. The reasons are listed in the order in which they are tried."""

    NOT_REACHABLE = "some holders cannot connect to this peer"
    AWAITS_INVITATION = "this peer has just arrived, and does not know the others' queue"
    FOLLOWS_ROLLBACK = "another history may have the owner's rollback"
    OTHERS_FIRST = "peers before this one may still open the round"
    HAS_FAILED = "its last proposal has just failed"
    OPEN = "this peer opens the round"


@dataclass(frozen=True)
class OpeningView:
    """Describes a round that is due and for which the queue has room, as one peer sees it."""

    due_s: float
    """The round has been due for this long, with room in the queue."""
    place: int | None
    """This is the peer's place in the order of openers, or None if it is not among them."""
    is_queued: bool = False
    """Whether other fragments wait for this round."""
    crowd_factor: float = 1.0
    usual_round_s: float = 1.0
    is_own_line_busy: bool = False
    awaits_invitation: bool = False
    may_follow_rollback: bool = False
    has_just_failed: bool = False


def decide(view: OpeningView) -> OpeningDecision:
    """Decide whether this peer opens the round at the head of the queue.

    Each peer before this one in the order of openers gets some time to open it first.

    Args:
        view: What this peer sees of the round.

    Returns:
        `OPEN`, or the first reason to wait that applies.
    """
    if view.place is None:
        return OpeningDecision.NOT_REACHABLE
    if view.awaits_invitation:
        return OpeningDecision.AWAITS_INVITATION
    if view.may_follow_rollback and view.due_s < FOLLOW_ROLLBACK_S:
        return OpeningDecision.FOLLOWS_ROLLBACK
    patience_s = MIN_PATIENCE_S * view.crowd_factor
    if not view.is_queued:
        patience_s = max(patience_s, 3 * view.usual_round_s)
    wait_s = view.place * patience_s
    if view.is_own_line_busy:  # the others skip this peer
        wait_s += MIN_PATIENCE_S
    if view.due_s < wait_s:
        return OpeningDecision.OTHERS_FIRST
    if view.has_just_failed:
        return OpeningDecision.HAS_FAILED
    return OpeningDecision.OPEN


class RoundQueue:
    """The fragment that has waited longest goes next, once the uplinks are free. Times are on the caller's clock."""

    def __init__(self) -> None:
        self._queued_at: dict[int, float] = {}
        self._head: int | None = None
        self._head_since = 0.0
        self._overtaken: set[int] = set()
        """These fragments have lost their place to a member who does not hold them, or who has another order."""
        self._versions: dict[int, int] = {}
        self._transfer_s = 0.0
        self._sending_until: dict[int, float] = {}
        self._sent_at = -math.inf
        self._rested_at = -math.inf

    @property
    def is_line_limited(self) -> bool:
        """Whether the bytes of the newest round took a noticeable time."""
        return self._transfer_s > 0

    def on_round(self, fragment: int, version: int, *, transfer_s: float, now: float) -> None:
        """Record that this peer is in a round. Further calls for the same version delay nothing further.

        Args:
            fragment: The index of the round's fragment.
            version: The version that the round makes.
            transfer_s: The time that its bytes take on the busiest uplink.
            now: The present time.
        """
        self._transfer_s = transfer_s
        if self._versions.get(fragment) == version:
            return
        self._versions[fragment] = version
        slot_s = transfer_s / LINE_SHARE
        self._sent_at = now + transfer_s
        self._sending_until[fragment] = now + slot_s
        self._head_since = now + slot_s
        queued_at = self._queued_at.get(fragment, -math.inf)
        self._overtaken |= {other for other, at in self._queued_at.items() if at < queued_at}
        # Idle time counts for one round of each fragment, so that rounds make up for a slow member's upload.
        # A slot that another member has cut short is over, or this peer would never get to open a round again.
        earliest = now - len(self._versions) * slot_s
        self._rested_at = min(max(self._rested_at, earliest), now) + slot_s

    def requeue(self, fragment: int, *, began_at: float) -> None:
        # Members join simultaneous rounds in different orders, so these get one time, and then follow their index.
        """Put a fragment at the end of the queue, after the commit of a round that began at this time."""
        close = (at for at in self._queued_at.values() if abs(at - began_at) < self._transfer_s / 2)
        self._queued_at[fragment] = next(close, began_at)
        self._overtaken.discard(fragment)
        self._sending_until.pop(fragment, None)
        if fragment == self._head:
            self._head = None

    def free_at(self, fragment: int, version: int, *, spares_line: bool) -> float:
        """Return the time at which the uplinks are free for a round.

        Args:
            fragment: The index of the round's fragment.
            version: The version that the round would make.
            spares_line: Whether the round can wait, so that rounds keep to `LINE_SHARE`. Otherwise it only waits for
                the bytes of other rounds. Estimates would let those pile up, so it waits until their commits, unless
                these take far longer, as with a slow member.
        """
        if self._versions.get(fragment) == version:  # a failed round is repeated at once
            return -math.inf
        if not spares_line:
            return max(self._sending_until.values(), default=-math.inf)
        if fragment in self._overtaken:
            return self._sent_at
        return max(self._sent_at, self._rested_at)

    def head(self, ready: Collection[int], now: float) -> int | None:
        """Return the fragment that goes next among the `ready` ones, which could open a round now."""
        if self._head is not None and self._head in ready and now - self._head_since > HEAD_S:
            self._queued_at[self._head] = now
        head = min(ready, key=lambda index: (self._queued_at.get(index, -math.inf), index), default=None)
        if head is not None and head != self._head:
            self._head = head
            self._head_since = now
        return head

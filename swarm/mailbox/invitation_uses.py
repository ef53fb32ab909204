"""Who has used the invitations of a run, as far as its mailbox knows.

The holders of an invitation stand in a queue, and as many are admitted as it was made for. Those whom the owner's peer
has admitted come first, and the others follow in the order in which the mailbox has heard of them.

A box from before this record has friends that the mailbox does not know, so any invitation may be used up. It knows
them by the dates of their tickets, the oldest first. Until the owner has told it, it admits nobody with a later ticket
unless a member names them. Otherwise the date of a ticket does not count, since its holder chooses it.
"""

import contextlib
from collections.abc import Mapping

from pydantic import BaseModel

from swarm.network.access.membership import MAX_MET, used_up
from swarm.network.access.tickets import Ticket

AWAITS_OWNER = "the mailbox has been updated, and admits new people once the run's owner has started their peer again"
_BY_OWNER, _BY_MEMBER = -1, 0


class InvitationUses(BaseModel):
    has_owner_told: bool = False
    unrecorded_until: int = 0
    """The last time at which the box was used without this record, if ever"""
    places: dict[str, dict[str, int]] = {}
    """For each invitation and holder, a time, or a lower number for one who comes first"""

    @classmethod
    def load(cls, content: bytes, last_use: float) -> InvitationUses:
        """A damaged record counts as missing, since the members tell it again. `last_use`: of the box; 0 if it is
        empty."""
        with contextlib.suppress(ValueError):
            return cls.model_validate_json(content)
        return cls(unrecorded_until=int(last_use))

    @property
    def awaits_owner(self) -> bool:
        return bool(self.unrecorded_until) and not self.has_owner_told

    def admit(self, ticket: Ticket, now: float) -> str:
        """Record the uses in a valid ticket, or return the reason to refuse it."""
        dates = {grant.key: grant.date for grant in ticket.grants}
        for peer_id, invitation, _ in ticket.entries():
            queue = self.places.get(invitation.key, {})
            if peer_id not in queue:
                if self.awaits_owner and dates[peer_id] > self.unrecorded_until:
                    return AWAITS_OWNER
                queue = queue | {peer_id: self._place_of(dates[peer_id], now)}
            if peer_id not in sorted(queue, key=queue.__getitem__)[: invitation.uses]:
                return used_up(invitation)
            self.places[invitation.key] = queue
        self._forget_oldest()
        return ""

    def _place_of(self, date: int, now: float) -> int:
        if self.awaits_owner:
            return max(date, _BY_MEMBER + 1)
        # The owner need not have met a friend who has only used the mailbox.
        return self.unrecorded_until if 0 < date <= self.unrecorded_until else int(now)

    def add(self, used: Mapping[str, str], teller: Ticket, now: float) -> None:
        """Record what a member knows. `used`: peer id -> its invitation."""
        is_owner = teller.holder == teller.owner
        place = _BY_OWNER if is_owner else _BY_MEMBER if self.awaits_owner else int(now)
        for peer_id, invitation in used.items():
            if peer_id != teller.holder:
                queue = self.places.setdefault(invitation, {})
                queue[peer_id] = min(place, queue.get(peer_id, place))
        self.has_owner_told |= is_owner
        self._forget_oldest()

    def _forget_oldest(self) -> None:
        """A peer remembers no more."""
        uses = [(invitation, peer_id) for invitation, queue in self.places.items() for peer_id in queue]
        for invitation, peer_id in uses[:-MAX_MET]:
            del self.places[invitation][peer_id]
            if not self.places[invitation]:
                del self.places[invitation]

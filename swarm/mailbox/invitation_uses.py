"""Who has used the invitations of a run, as far as its mailbox knows.

The holders of an invitation stand in a queue, and as many are admitted as it was made for. Those whom the owner's peer
has admitted come first, and the others follow in the order in which the mailbox has heard of them.

A box from before this record has friends that the mailbox does not know. So until the owner has told it, those whom a
member names come first, and then the oldest tickets. Later the date of a ticket does not count, since its holder
chooses it.
"""

import contextlib
from collections.abc import Mapping

from pydantic import BaseModel

from swarm.network.access.membership import MAX_MET, used_up
from swarm.network.access.tickets import Ticket

_BY_OWNER, _BY_MEMBER = -1, 0


class InvitationUses(BaseModel):
    has_owner_told: bool = False
    places: dict[str, dict[str, int]] = {}
    """invitation -> holder -> a time, or a lower number for one who comes first"""

    @classmethod
    def load(cls, content: bytes) -> InvitationUses:
        """A damaged record counts as empty, since the members tell it again."""
        with contextlib.suppress(ValueError):
            return cls.model_validate_json(content)
        return cls()

    def admit(self, ticket: Ticket, now: float) -> str:
        """Record the uses in a valid ticket, or return the reason to refuse it."""
        dates = {grant.key: grant.date for grant in ticket.grants}
        for peer_id, invitation, _ in ticket.entries():
            place = int(now) if self.has_owner_told else max(dates[peer_id], _BY_MEMBER + 1)
            queue = self.places.get(invitation.key, {})
            queue = queue if peer_id in queue else queue | {peer_id: place}
            if peer_id not in sorted(queue, key=queue.__getitem__)[: invitation.uses]:
                return used_up(invitation)
            self.places[invitation.key] = queue
        self._forget_oldest()
        return ""

    def add(self, used: Mapping[str, str], teller: Ticket, now: float) -> None:
        """Record what a member knows. `used`: peer id -> its invitation."""
        is_owner = teller.holder == teller.owner
        place = _BY_OWNER if is_owner else int(now) if self.has_owner_told else _BY_MEMBER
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

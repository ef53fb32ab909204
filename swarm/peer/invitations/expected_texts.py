"""Remembers who was invited to bring a text, so that the end of the run can name those who have not come."""

import time
from collections.abc import Collection

from pydantic import TypeAdapter

from swarm.home.run_store import RunStore
from swarm.network.access.membership import Membership
from swarm.units import printable

MAX_MISSING_NAMES = 5
_INVITED = TypeAdapter(dict[str, tuple[str, float]])
"""Invitation id -> the friend's name, and the expiry in seconds since 1970"""


def expect_text(store: RunStore, ticket_id: str, name: str, until: float) -> None:
    """Record that an invited person may bring a text. `name` may be empty. Raises HomeError."""
    store.invited.write(_INVITED.dump_json({**_unexpired(store), ticket_id: (name, until)}))


def missing_friends(store: RunStore, membership: Membership, readers: Collection[str], names: Collection[str]) -> str:
    """Name the people with a valid invitation who have not taken part, or return an empty string. Those who have are
    given by the peer ids in `readers`, or by their `names`."""
    used = {membership.open_invitation_of(peer_id) for peer_id in readers}
    known = {name.casefold() for name in names if name}
    missing = {
        printable(name) or "a friend"
        for ticket_id, (name, _) in _unexpired(store).items()
        if ticket_id not in used and not membership.is_removed(ticket_id) and name.casefold() not in known
    }
    return ", ".join(sorted(missing)[:MAX_MISSING_NAMES]) + (" and others" if len(missing) > MAX_MISSING_NAMES else "")


def _unexpired(store: RunStore) -> dict[str, tuple[str, float]]:
    invited = store.invited.read(_INVITED.validate_json) or {}
    return {ticket_id: (name, until) for ticket_id, (name, until) in invited.items() if until > time.time()}

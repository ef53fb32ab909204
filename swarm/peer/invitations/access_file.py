"""A peer's stored access data for a run: its ticket, the peers that it has admitted, and the removal notice."""

import contextlib
import time
from pathlib import Path

from swarm.config import RunConfig
from swarm.errors import BadMessage, ConfigError, HomeError, SwarmError
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_run
from swarm.host.files import write_together
from swarm.network.access.address_keys import AddressKeys
from swarm.network.access.membership import AccessMemory, Membership, run_of_ticket
from swarm.network.access.tickets import AHEAD_S, GUEST_S, Ticket, decode, encode
from swarm.network.discovery.join import not_admitted
from swarm.network.wire.keys import Keypair
from swarm.peer.invitations.key_file import keys_json, load_keys
from swarm.peer.invitations.run_key import save_run_key


def load_access(store: RunStore) -> AccessMemory:
    """Read the stored access data of a run. Raises HomeError if the file is damaged."""
    return store.access.read(AccessMemory.model_validate_json) or AccessMemory()


def save_access(store: RunStore, memory: AccessMemory) -> None:
    """Store the access data of a run. Raises HomeError."""
    store.access.write(memory.model_dump_json())


def save_changes(store: RunStore, members: Membership) -> None:
    """Store the new keys and members of a running peer, now or as soon as there is room."""
    if members.keys.has_news:
        members.keys.has_news = False
        store.address_keys.write_soon(keys_json(members.keys))
    if members.has_news and members.owner is not None:
        members.has_news = False
        memory = members.memory
        with contextlib.suppress(HomeError):  # a damaged file is replaced
            stored = load_access(store).notice
            if members.is_newer(stored.encode()):  # `swarm remove` has not reached this peer
                memory = memory.model_copy(update={"notice": stored})
        store.access.write_soon(memory.model_dump_json())


def save_ticket(home: Home, ticket: Ticket) -> None:
    """Keep this peer's ticket for its run. Raises HomeError."""
    write_together(ticket_file(home, ticket))


def ticket_file(home: Home, ticket: Ticket) -> dict[Path, bytes]:
    """What to write in order to keep this ticket. Raises HomeError."""
    store = home.run_store(ticket.run_id)
    memory = load_access(store).model_copy(update={"ticket": encode(ticket)})
    return {store.access.path: memory.model_dump_json().encode()}


def own_ticket(run: RunConfig, home: Home, peer_id: str) -> Ticket:
    """The ticket with which this peer takes part in a run that has an owner. Raises NotAdmitted if it has none, or
    does not belong to the run any more."""
    members = Membership()
    members.enter(run, load_access(home.run_store(run.run_id, make=False)))
    if members.owner == peer_id:
        return Ticket(run_id=run.run_id, owner=peer_id)
    if reason := members.admit(peer_id, members.ticket):
        raise not_admitted(reason)
    return decode(members.ticket)[0]


def prepare_guest(members: Membership, home_folder: Path, run_id: str | None, *, guest: str, key: str) -> None:
    """Set up admission for a command that looks at a run under the temporary identity `guest`. It uses the `key` in its
    addresses, or else what the home folder has for the run `run_id`, or for the last one."""
    if key:
        members.keys = AddressKeys(known=[key], is_required=True)
        return
    with contextlib.suppress(SwarmError):
        home = Home.open(home_folder, exclusive=False)
        run = saved_run(home, run_id)
        keypair = Keypair(home.key_bytes())
        if run.is_private:
            own = own_ticket(run, home, keypair.peer_id)
        else:
            keys = load_keys(home, run)
            if run_id is None:  # the addresses may be those of another run, which must not learn this one's name
                members.keys = AddressKeys(known=keys.known)
                return
            members.keys, own = keys, Ticket(run_id=run.run_id, owner=keypair.peer_id)
        members.ticket = encode(own.grant(keypair, "guest", guest, date=time.time() + GUEST_S))


def prepare_membership(
    members: Membership, home: Home, keypair: Keypair, *, word: str | None, run: RunConfig | None, run_id: str | None
) -> str | None:
    """Set up admission from local data, before networking starts. Returns the id of the run to look for.

    `word`: the ticket that its user has given; `run`: the one that it starts or resumes, if that is known; `run_id`:
    the one that the user has named. Raises SwarmError if the peer may not take part."""
    ticket = accept_ticket(word, home, keypair, now=time.time()) if word else None
    run_id = run.run_id if run is not None else run_id
    if ticket is not None and run_id not in (None, ticket.run_id):
        why = f"it is for {ticket.run_id}, not for {run_id}"
        raise ConfigError("--ticket is for another run", why=why, do="leave it out, or join that run")
    if run is not None:
        members.enter(run, load_access(home.run_store(run.run_id, make=False)))
        if members.owner == keypair.peer_id:
            ticket = Ticket(run_id=run.run_id, owner=keypair.peer_id)
    elif ticket is not None:
        members.expect(ticket)
    elif known := run_id or home.last_run_id:
        members.ticket = load_access(home.run_store(known, make=False)).ticket
    members.ticket = encode(ticket) if ticket is not None else members.ticket
    if reason := members.admit(keypair.peer_id, members.ticket):
        raise not_admitted(reason)
    if word and ticket is not None and ticket.grants:
        save_run_key(home.run_store(ticket.run_id), decode(word.strip().lower())[1])
    if ticket is not None and run is None:
        save_ticket(home, ticket)  # now, because the invitation may expire before a peer of the run is online
    return ticket.run_id if ticket is not None else run_id


def accept_ticket(word: str, home: Home, keypair: Keypair, *, now: float) -> Ticket:
    """This peer's ticket, from the `word` that its user gave. With an invitation the peer signs one for itself, or
    uses the one that it has signed before. Raises ConfigError if it cannot be used."""
    try:
        ticket, secret = decode(word.strip().lower())
        if ticket.owner == keypair.peer_id:
            return Ticket(run_id=ticket.run_id, owner=ticket.owner)
        if not secret and ticket.holder != keypair.peer_id:
            raise BadMessage("it is for another peer", do="ask for an invitation of your own")
        kept = load_access(home.run_store(ticket.run_id, make=False)).ticket
        own = decode(kept)[0] if run_of_ticket(kept) else None
        is_own = own is not None and own.holder == keypair.peer_id and own.grants[:-1] == ticket.grants
        if own is not None and is_own and own.grants[-1].date <= now + AHEAD_S:  # or the clock was wrong then
            return own
        ticket.check_dates(now)
        return ticket.grant(Keypair(secret), "peer", keypair.peer_id, date=now) if secret else ticket
    except BadMessage as error:
        raise ConfigError("--ticket cannot be used", why=error.summary, do=error.do) from None

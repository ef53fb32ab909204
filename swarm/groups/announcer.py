"""The owner's side of a group while its peer runs: admit members, invite each to this run, and apply removals."""

import asyncio
import contextlib
import time
from collections.abc import Iterable, Iterator

from swarm.config import RunConfig
from swarm.errors import BadMessage, NetworkError, SwarmError
from swarm.events import Bus, Check, Warning
from swarm.groups.board import MAX_CARDS, Board, Roll
from swarm.groups.board_client import board_maddrs, by_peer, post_letters
from swarm.groups.letter_poller import POLL_S
from swarm.groups.letters import GROUP_ID, Card, Letter, seal_letter, ticket_digest
from swarm.groups.owned_group import OwnedGroup, refusal_of
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.network.access.invitation_word import Invitation, encode_invitation, invitation_in
from swarm.network.access.tickets import Ticket, decode, encode
from swarm.network.nat.dial_chain import install_dial_chain
from swarm.network.network import Network
from swarm.network.transport.endpoint import Endpoint
from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.network.wire.maddr import join_command
from swarm.network.wire.records import PeerIdText, Strict
from swarm.peer.invitations.access_file import save_changes
from swarm.peer.invitations.invitation import invite_line
from swarm.peer.invitations.inviting import needs_own_text
from swarm.units import DURATIONS, printable
lazy from swarm.peer.join.arrive import SwarmConnection
lazy from swarm.peer.participant import BaseParticipant
lazy from swarm.peer.result.delivery import collect_earlier_runs

ANNOUNCE_S = 2.0
LAST_POST_S = 3.0
RUN_TICKET_S = 3650 * DURATIONS["d"]
"""A member's invitation to a run ends by removal, and not by date."""


class _RunTickets(Strict):
    by_member: dict[PeerIdText, str] = {}


def invited_members(store: RunStore) -> dict[str, str]:
    """Member -> its invitation to the run with this folder. Raises HomeError."""
    return (store.group_tickets.read(_RunTickets.model_validate_json) or _RunTickets()).by_member


@contextlib.contextmanager
def announcing(owner: BaseParticipant) -> Iterator[None]:
    """Announce the owner's run to its group, and collect the results of its earlier runs from the members."""
    run = owner.run
    network = owner.network
    home = owner.home
    marker = owner.entry.store.no_group
    if owner.config.no_group:
        marker.write(b"")
    announcer = Announcer(network, home, run, owner.entry.connection, owner.bus, is_offered=not marker.exists())
    task = network.submit(announcer.run_forever())
    collecting = network.submit(collect_earlier_runs(network, home, run, owner.bus.emit, OwnedGroup(home.path).removed))
    try:
        yield
    finally:
        collecting.cancel()
        task.cancel()
        with contextlib.suppress(Exception):  # A late member then finds that the run has ended.
            network.run(announcer.close(is_complete=owner.is_complete()), timeout_s=LAST_POST_S)


class Announcer:
    """Announces the owner's run to the group. It runs on the network's event loop.

    `is_offered`: whether members are invited to this run. Removals apply in either case."""

    def __init__(
        self,
        network: Network,
        home: Home,
        run: RunConfig,
        connection: SwarmConnection,
        bus: Bus,
        *,
        is_offered: bool = True,
    ) -> None:
        self._network = network
        self._home = home
        self._run = run
        self._connection = connection
        self._bus = bus
        self._is_offered = is_offered
        self._group = OwnedGroup(home.path)
        self._board = Board(only_owner=network.peer_id)
        self._store = home.run_store(run.run_id)
        self._ticket = encode(Ticket(run_id=GROUP_ID, owner=network.peer_id))
        self._start = time.time_ns() // 10**6
        self._endpoint: Endpoint | None = None
        self._cards: dict[str, Card] = {}
        """The cards that the boards have shown, including those of peers that are refused."""
        self._drafts: dict[str, Letter] = {}
        self._sealed: dict[str, str] = {}
        self._posted: dict[str, tuple[str, dict[str, str] | None]] = {}
        """The version of each board, and the letters that it has."""
        self._posting: set[str] = set()
        self._problems: dict[str, str] = {}
        self._background = BackgroundTasks()

    async def run_forever(self) -> None:
        while True:
            try:
                if self._group.exists():
                    await self.update()
                self._report("group", "")
            except SwarmError as error:
                self._report("group", f"cannot announce this run to your group: {error.summary}")
            await asyncio.sleep(ANNOUNCE_S)

    async def update(self) -> None:
        """Apply removals, and post the current letters. Raises SwarmError."""
        await self._apply_removals()
        if not self._is_offered:
            return
        if self._endpoint is None:
            self._endpoint = await self._board.start(self._network)
            install_dial_chain(self._endpoint, self._network.relayed_links)
            self._bus.emit(Check("group", "this run is announced to your group; swarm group lists its members", 0.0))
            if needs_own_text(self._run):
                self._bus.emit(Warning("this run does not share its text, so only members who gave --data take part"))
        self._group.remember_rendezvous(self._network.rendezvous.maddrs)
        self._read_roll(self._board.post(self._network.peer_id, "", None))
        self._write_letters(has_run=True)
        for peer_id, maddrs in by_peer(self._group.rendezvous()).items():
            if peer_id not in self._posting:  # one that is down must not delay the others
                self._posting.add(peer_id)
                self._background.spawn(self._post(peer_id, maddrs))

    async def close(self, *, is_complete: bool) -> None:
        """Stop announcing the run. An unfinished run stays on the boards, so that members continue it while the owner
        is away."""
        await self._background.stop()
        if is_complete and self._endpoint is not None:
            self._write_letters(has_run=False)
            boards = by_peer(self._group.rendezvous())
            posts = [self._post(peer_id, boards[peer_id]) for peer_id in self._posted.keys() & boards]
            is_polled = self._board.post(self._network.peer_id, "", None).online  # this board ends with the peer
            await asyncio.gather(*posts, asyncio.sleep(1.25 * POLL_S if is_polled else 0))

    async def _apply_removals(self) -> None:
        network = self._network
        tickets = self._run_tickets()
        for member in self._group.removed():
            invitation = [decode(tickets[member])[0].holder] if tickets.get(member) else []
            for key in [member, *invitation]:
                if not network.membership.is_removed(key):
                    await network.notices.remove(network.keypair, key)
                    save_changes(self._store, network.membership)

    async def _post(self, peer_id: str, maddrs: list[str]) -> None:
        assert self._endpoint is not None
        (version, posted) = self._posted.get(peer_id, ("", None))
        letters = self._sealed
        try:
            news = None if letters is posted else letters
            roll = await post_letters(self._endpoint, maddrs, ticket=self._ticket, version=version, letters=news)
            # a new version may be a board that has restarted, and has lost the letters
            self._posted[peer_id] = roll.version, letters if roll.version == version or news is not None else None
            self._read_roll(roll)
        except NetworkError:
            pass  # the next post comes soon
        finally:
            self._posting.discard(peer_id)

    def _read_roll(self, roll: Roll) -> None:
        for card in roll.cards:
            with contextlib.suppress(BadMessage):
                if (ticket := card.verified_ticket()).owner == self._network.peer_id:
                    self._cards[ticket.holder] = card
        self._cards = dict(list(self._cards.items())[-MAX_CARDS:])

    def _write_letters(self, *, has_run: bool) -> None:
        roster = self._group.roster()
        removed = self._group.removed()
        maddrs = self._connection.join_maddrs()
        stored = roster
        drafts = dict[str, Letter]()
        refused = dict[str, Letter]()
        cards = roster.cards | self._cards
        boards = board_maddrs(maddrs, self._network.peer_id)
        for member, card in cards.items():
            if refusal := refusal_of(card.verified_ticket(), roster, removed):
                refused[member] = Letter(number=0, refusal=refusal, ticket_digest=ticket_digest(card.ticket))
                continue
            if member not in roster.cards:
                self._bus.emit(Check("group", f"{printable(card.name)} has joined your group", 0.0))
            roster = roster.model_copy(update={"cards": roster.cards | {member: card}})
        members = [member for member in cards if member not in refused]
        command = join_command(maddrs, key=self._network.membership.keys.printed)
        addresses = invitation_in(command).maddrs
        tickets = self._run_tickets(members)
        for member in members:
            word = encode_invitation(Invitation(addresses, tickets[member])) if has_run else ""
            drafts[member] = Letter(
                number=0, start=self._start, run_id=self._run.run_id, invitation=word, boards=boards
            )
        drafts |= dict(list(refused.items())[len(drafts) - MAX_CARDS :])
        if drafts == self._drafts and roster == stored:
            return
        self._group.save_roster(roster := roster.with_new_letters(self._run.run_id))
        self._drafts = drafts
        self._sealed = {}
        for member, draft in drafts.items():
            with contextlib.suppress(BadMessage):
                letter = draft.model_copy(update={"number": roster.number})
                self._sealed[member] = seal_letter(letter, self._network.keypair, cards[member]).hex()
        self._board.post(self._network.peer_id, "", self._sealed)

    def _run_tickets(self, members: Iterable[str] = ()) -> dict[str, str]:
        """Member -> its invitation to this run, which is created for those of `members` that have none. They are
        stored, so that a removal can withdraw them."""
        file = self._store.group_tickets
        tickets = invited_members(self._store)
        if new := [member for member in members if member not in tickets]:
            lines = [invite_line(self._home, self._run, until=time.time() + RUN_TICKET_S) for _ in new]
            tickets = tickets | {one: invitation_in(line.command).ticket for one, line in zip(new, lines, strict=True)}
            file.write(_RunTickets(by_member=tickets).model_dump_json().encode())
        return tickets

    def _report(self, topic: str, problem: str) -> None:
        if problem != self._problems.get(topic, ""):
            self._problems[topic] = problem
            self._bus.emit(Warning(problem or "this run is announced to your group", topic, is_over=not problem))

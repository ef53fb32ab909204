"""Decides who may take part in a run. Every request from another peer is checked here.

    join: open      every peer that has the key in the run's address (address_keys.py), unless the owner has removed it
    join: invite    every peer that shows a ticket (tickets.py)

Both rules also apply on links that this peer has dialed. A run without `access` is open, and has no owner.

The owner removes people with a signed notice, and the notice with the highest number applies. Peers keep it and pass it
on (removal_notices.py), so it also holds while the owner is away.

There is no global count of an invitation's uses. Each peer admits and remembers the first holders that it meets, up to
the invitation's limit. A shared invitation can therefore admit more people than its limit, but each of them only at
peers that have not met the others before. A peer remembers the last `MAX_MET` people, so a run can have any number of
them.
"""

import contextlib
import json
import re
import time
from collections import Counter
from collections.abc import Callable
from typing import Annotated

from pydantic import Field

from swarm.config import RunConfig
from swarm.errors import BadMessage, ConfigError
from swarm.network.access.address_keys import AddressKeys, split_credential
from swarm.network.access.tickets import Grant, Ticket, decode
from swarm.network.wire import frames
from swarm.network.wire.keys import Keypair, verify
from swarm.network.wire.records import PeerIdText, RunId, Strict, parse

MAX_PEOPLE = 2000
"""The limit on the entries in each list of a notice"""
MAX_MET = 10_000
CROWD_USES = 1000
"""An invitation for more people than this is for a crowd"""
UNSAVED_SHARE = 0.01
"""The met peers are saved once this share of them is new, so that the bytes written per peer stay constant"""
MAX_NOTICE_BYTES = 256 * 1024
NOT_ADMITTED = "not admitted"
"""The prefix of the error that a peer gets if its hello is refused"""
REMOVED = "removed from this run by its owner"
NOT_INVITED = "this run is only for people who were invited"
NO_KEY = "the address has no key, or that of another run"

People = Annotated[list[PeerIdText], Field(max_length=MAX_PEOPLE)]


class Notice(Strict):
    """The peers and invitations that the run's owner has removed."""

    run_id: RunId
    number: Annotated[int, Field(ge=1, lt=2**53)]
    removed: People
    """Peers and invitations"""
    staying: People
    """Peers who came with a removed invitation, or through a removed peer, and stay"""


class AccessMemory(Strict):
    """A peer's stored access data for one run."""

    ticket: str = ""
    """This peer's own ticket"""
    notice: str = ""
    """The newest notice, as signed by the run's owner"""
    met: Annotated[dict[PeerIdText, list[PeerIdText]], Field(max_length=MAX_MET)] = {}
    """For each peer that was admitted with a ticket, the keys that the ticket depends on, as in `Ticket.entries`"""
    crowd_invitations: Annotated[list[PeerIdText], Field(max_length=MAX_MET)] = []
    """Those of these keys that are invitations for more than `CROWD_USES` people"""


class Membership:
    """One peer's view of who is admitted. Use it only on the network's event loop.

    `ticket`: this peer's ticket, if it has one. Until the run is known, every peer is admitted."""

    def __init__(self, *, ticket: str = "", clock: Callable[[], float] = time.time) -> None:
        self.ticket = ticket
        self._clock = clock
        self._run_id = ""
        self.is_open = True
        """Whether peers are admitted without a ticket"""
        self.keys = AddressKeys()
        self.owner: str | None = None
        """The run's owner, or None if the run has none, or is not known yet"""
        self.notice: Notice | None = None
        self.signed_notice = b""
        """`notice` as signed by the owner, to be passed on; empty if there is none"""
        self._removed = frozenset[str]()
        self._staying = frozenset[str]()
        self._met: dict[str, list[str]] = {}
        """The content of `AccessMemory.met`, oldest first"""
        self._uses = Counter[str]()
        self._crowd_invitations = set[str]()
        self._num_unsaved = 0
        self.has_news = False
        """Whether `memory` has unsaved changes; the caller that saves it resets this"""
        self.removed_by: set[str] = set()
        """Peers that have refused this one because it was removed"""
        self.has_key_refused = False
        """Whether a contributor has refused this peer for want of a key"""

    def enter(self, run: RunConfig, memory: AccessMemory | None = None) -> None:
        """Apply this run's rules from now on. `memory` is what an earlier start has saved."""
        memory = memory or AccessMemory()
        self.ticket = next((word for word in (self.ticket, memory.ticket) if run_of_ticket(word) == run.run_id), "")
        if run.access is None or run.access.owner is None:
            return
        self._set_rules(run.run_id, run.access.owner, is_open=run.access.join == "open")
        self._met = dict(list((memory.met | self._met).items())[-MAX_MET:])
        self._uses = Counter(signers[-1] for signers in self._met.values() if signers)
        self._crowd_invitations |= set(memory.crowd_invitations)
        self.has_news = self.has_news or self.ticket != memory.ticket
        with contextlib.suppress(BadMessage):  # a damaged file; others have the notice, too
            self.take(memory.notice.encode())

    def expect(self, ticket: Ticket) -> None:
        """Admit only members of the ticket's run. Call it when joining a run whose config is not known yet."""
        self._set_rules(ticket.run_id, ticket.owner, is_open=False)

    def _set_rules(self, run_id: str, owner: str, *, is_open: bool) -> None:
        self._run_id = run_id
        self.owner = owner
        self.is_open = is_open

    @property
    def memory(self) -> AccessMemory:
        """The data to save for the next start."""
        return AccessMemory(
            ticket=self.ticket,
            notice=self.signed_notice.decode(),
            met=dict(self._met),
            crowd_invitations=sorted(key for key in list(self._crowd_invitations) if self._uses[key]),
        )

    def reason_to_refuse(self, peer_id: str, method: str, *, greeted: bool) -> str:
        """Why a request is refused before its handler sees it; empty if it is not. `greeted`: its link has had a
        hello."""
        if method == "hello":
            return ""
        return "say hello first" if not greeted else self._removal(peer_id)

    def credential(self, me: str) -> str:
        """What this peer presents in its hellos and its calls to the DHT. A ticket names its run, so it is left out
        where a key makes it unnecessary."""
        has_ticket = not self.keys.is_required or self.is_guest(self.ticket)
        return ".".join(filter(None, [*self.keys.proofs(me), self.ticket if has_ticket else ""]))

    def admit_caller(self, peer_id: str, credential: object) -> str:
        """The reason to refuse the peer at the other end of a connection; empty if it is admitted."""
        proofs, ticket = split_credential(credential)
        if not (self.keys.is_proven(peer_id, proofs) or self._is_guest_of_contributor(peer_id, ticket)):
            return NO_KEY
        return self.admit(peer_id, ticket)

    def _is_guest_of_contributor(self, peer_id: str, word: str) -> bool:
        """A command has an identity of its own, so a contributor without a key signs a ticket for it."""
        try:
            ticket = decode(word)[0]
            ticket.check_dates(self._clock())
        except BadMessage:
            return False
        is_valid = (ticket.run_id, ticket.chain, ticket.holder) == (self.keys.run_id, ("guest",), peer_id)
        return is_valid and ticket.owner in self.keys.contributors and not self.is_removed(ticket.owner)

    def admit(self, peer_id: str, word: object) -> str:
        """The reason to refuse a peer that has this ticket; empty if it is admitted. Keys are not checked: this also
        judges the signers of records, which only an admitted caller can deliver."""
        if self.is_open:
            return self._removal(peer_id)
        if not isinstance(word, str) or not word:
            return NOT_INVITED
        try:
            ticket, secret = decode(word)
            ticket.check_dates(self._clock())
        except BadMessage as error:
            return error.summary
        if secret or ticket.holder != peer_id:
            return "that is the ticket of another peer"
        if (ticket.run_id, ticket.owner) != (self._run_id, self.owner):
            return f"that ticket is for another run, {ticket.run_id}"
        if ticket.person not in self._staying and not self._removed.isdisjoint(grant.key for grant in ticket.grants):
            return self._removal(ticket.person) or "its invitation was withdrawn"
        return self._count_uses(ticket)

    def is_removed(self, peer_id: str) -> bool:
        return peer_id in self._removed

    def _removal(self, peer_id: str) -> str:
        return f"{REMOVED}, {self._run_id}" if peer_id in self._removed else ""

    @staticmethod
    def is_guest(word: object) -> bool:
        """Whether this is the ticket of a command that only observes the run."""
        try:
            return isinstance(word, str) and decode(word)[0].chain[-1:] == ("guest",)
        except BadMessage:
            return False

    def reason_to_leave(self, me: str, *, is_alone: bool) -> str:
        """Why this peer must leave the run; empty if it may stay. The owner's notice is signed; a refusal by another
        peer is not, so it counts only if no other peer is present."""
        if self.notice is not None and (reason := self.admit(me, self.ticket)):
            return reason
        return REMOVED if is_alone and self.removed_by else ""

    def note_refusal(self, peer_id: str, reason: str) -> None:
        """Record that another peer has refused this peer's hello."""
        if f"{REMOVED}, {self._run_id}" in reason:
            self.removed_by.add(peer_id)
        if NO_KEY in reason and peer_id in self.keys.contributors:
            self.has_key_refused = True

    def _count_uses(self, ticket: Ticket) -> str:
        """Record which invitation each peer has used. Returns the reason to refuse if one is used up."""
        for peer_id, invitation, signers in ticket.entries():
            if self._met.get(peer_id) != signers:
                if self._uses[invitation.key] >= invitation.uses:
                    return used_up(invitation)
                self._remember(peer_id, signers)
                if invitation.uses > CROWD_USES:
                    self._crowd_invitations.add(invitation.key)
        return ""

    def _remember(self, peer_id: str, signers: list[str]) -> None:
        if peer_id in self._met or len(self._met) >= MAX_MET:
            for key in self._met.pop(peer_id if peer_id in self._met else next(iter(self._met)))[-1:]:
                self._uses[key] -= 1
                if not self._uses[key]:
                    del self._uses[key]
                    self._crowd_invitations.discard(key)
        self._met[peer_id] = signers
        self._uses[signers[-1]] += 1
        self._num_unsaved += 1
        if self._num_unsaved >= UNSAVED_SHARE * len(self._met):
            self._num_unsaved = 0
            self.has_news = True

    def take(self, signed: bytes) -> bool:
        """Keep a notice if it is newer than the one that is known; returns whether it is. Raises BadMessage if
        the run's owner has not signed it."""
        notice = self._read(signed)
        if self.notice is not None and notice.number <= self.notice.number:
            return False
        self.notice = notice
        self.signed_notice = signed
        self.has_news = True
        self._removed, self._staying = frozenset(notice.removed), frozenset(notice.staying)
        return True

    def is_newer(self, signed: bytes) -> bool:
        """Whether this is a valid notice that `take` would keep."""
        with contextlib.suppress(BadMessage):
            return self._read(signed).number > (self.notice.number if self.notice is not None else 0)
        return False

    def remove(self, keypair: Keypair, key: str, keep: Callable[[bytes], None] = lambda signed: None) -> None:
        """Sign a notice that removes a peer, or withdraws an invitation. `keypair`: the owner's. Raises ConfigError if
        the notice has no room for that. `keep` stores the signed notice; if it raises, nobody is removed.

        The invitation that a removed peer came with is withdrawn, too, because the peer could come back with it under
        another identity. Others who have used it stay, as far as the owner has met them. An invitation for a crowd is
        not withdrawn, because the owner meets only a small part of a crowd."""
        invitations = [one for one in self._met.get(key, [])[-1:] if one not in self._crowd_invitations]
        removed = {*self._removed, key, *invitations}
        staying = {*self._staying, *(peer for peer, signers in self._met.items() if removed.intersection(signers))}
        if max(len(removed), len(staying - removed)) > MAX_PEOPLE:
            raise ConfigError(
                f"cannot remove {key}",
                why=f"a run's notice has room for {MAX_PEOPLE:,} removals, and for as many "
                "peers that stay although their invitation is withdrawn",
                do="start a new run from an export",
            )
        number = self.notice.number + 1 if self.notice is not None else 1
        notice = Notice(run_id=self._run_id, number=number, removed=sorted(removed), staying=sorted(staying - removed))
        payload = notice.model_dump_json()
        signed = json.dumps({"payload": payload, "sig": keypair.sign(_signed_bytes(payload)).hex()}).encode()
        keep(signed)
        self.take(signed)

    def used_invitations(self) -> dict[str, str]:
        """The invitation of each peer that was admitted here."""
        return {peer_id: signers[-1] for peer_id, signers in self._met.items() if signers}

    def open_invitation_of(self, peer_id: str) -> str | None:
        """The invitation that a peer came with, if it is known here and has not been withdrawn."""
        return next((key for key in self._met.get(peer_id, [])[-1:] if key not in self._removed), None)

    def _read(self, signed: bytes) -> Notice:
        if len(signed) > MAX_NOTICE_BYTES:
            raise BadMessage("a notice that is too long")
        document = frames.parse_json(signed)
        payload = document.get("payload")
        signature = document.get("sig")
        if not (
            isinstance(payload, str)
            and isinstance(signature, str)
            and self.owner is not None
            and re.fullmatch("[0-9a-f]{128}", signature)
            and verify(self.owner, _signed_bytes(payload), bytes.fromhex(signature))
        ):
            raise BadMessage("a notice that the run's owner has not signed")
        notice = parse(Notice, frames.parse_json(payload.encode()))
        if notice.run_id != self._run_id:
            raise BadMessage("a notice about another run")
        return notice


def used_up(invitation: Grant) -> str:
    """The reason to refuse one more holder."""
    return f"its invitation was for {invitation.uses}, and others have used it"


def run_of_ticket(word: str) -> str:
    """The id of the run that a ticket is for; empty if the ticket is invalid."""
    try:
        return decode(word)[0].run_id
    except BadMessage:
        return ""


def _signed_bytes(payload: str) -> bytes:
    return b"swarm notice\0" + payload.encode()

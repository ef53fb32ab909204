"""The mailbox of a run, for the owner's commands while the owner's peer is not running that run."""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from swarm.config import PeerConfig, RunConfig
from swarm.events import Check, Event, Warning
from swarm.host.home import Home, HomeInUse
from swarm.network.access.tickets import GUEST_S, Ticket, encode
from swarm.network.network import Network
from swarm.network.wire.keys import Keypair
from swarm.participant.access_file import load_access
from swarm.participant.mailbox.run_key import can_use_mailbox, invitation_secret, save_run_key
from swarm.participant.mailbox.run_mailbox import RunMailbox
from swarm.participant.own_forwarders import named_rendezvous


def deputy_of(owner: Keypair) -> Keypair:
    """The identity of commands while the owner's peer is in another run, since an identity has one link to a peer."""
    return Keypair(hashlib.sha256(owner.sign(b"swarm deputy key\0")).digest())


@dataclass(frozen=True)
class OwnerMailbox:
    """Failures are reported as warnings."""

    run: RunConfig
    network: Network
    mailbox: RunMailbox

    @classmethod
    @contextlib.contextmanager
    def open(cls, home: Home, run: RunConfig, say: Callable[[str], None]) -> Iterator[OwnerMailbox | None]:
        """Yields None if the run cannot have a mailbox."""

        def emit(event: Event) -> None:
            if isinstance(event, Warning | Check):
                say(f"{'warning' if isinstance(event, Warning) else 'mailbox'}: {event.text}")

        if not can_use_mailbox(run) or not (rendezvous := named_rendezvous(PeerConfig(), home, run)):
            yield None
            return
        folder, keypair, now = home.run_folder(run.run_id), Keypair(home.key_bytes()), time.time()
        ticket = Ticket(run_id=run.run_id, owner=keypair.peer_id)
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(Home.open(home.path))
            except HomeInUse:
                save_run_key(folder, secret := invitation_secret(run, folder, keypair))
                invitation = ticket.grant(keypair, "member", Keypair(secret).peer_id, date=now + GUEST_S, uses=1)
                keypair = deputy_of(keypair)
                ticket = invitation.grant(Keypair(secret), "peer", keypair.peer_id, date=now)
            stack.callback((network := Network(keypair)).stop)
            network.membership.ticket = encode(ticket)
            network.membership.enter(run, load_access(folder))
            network.run(
                network.start(
                    folder=home.path, listen=[], announce=[], initial_peers=[], observe=True, rendezvous=rendezvous
                )
            )
            network.run((mailbox := RunMailbox(network, folder, emit)).look())
            yield cls(run, network, mailbox)

    @property
    def online_maddrs(self) -> list[str]:
        return list(self.mailbox.online_members.values())

    def collect(self, *, with_files: bool) -> int:
        """Take the newest amendment and, `with_files`, a further model. Returns the tokens of the mailbox's model."""
        self.network.run(self.mailbox.collect(self.run, with_files=with_files, text_bytes=0))
        return self.mailbox.snapshot.progress.tokens if self.mailbox.snapshot else 0

    def deposit_changes(self, say: Callable[[str], None]) -> None:
        """Leave the stored amendment, and the removal notice of `network`."""
        self.network.run(self.mailbox.flush(self.run))
        if self.mailbox.is_working and self.mailbox.snapshot is not None:
            say("The run's mailbox has the change, and passes it on to friends who start their peers")

    def withdraw(self, say: Callable[[str], None]) -> None:
        if self.network.run(self.mailbox.withdraw(self.run)):
            say("Its text and its model are deleted from the mailbox")

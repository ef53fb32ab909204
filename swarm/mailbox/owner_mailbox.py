"""The mailbox of a run, for the owner's commands while the owner's peer is not running that run."""

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from swarm.config import PeerConfig, RunConfig
from swarm.events import Check, Event, Warning
from swarm.home.home import Home, HomeInUse
from swarm.home.run_store import RunStore
from swarm.mailbox.run_mailbox import RunMailbox
from swarm.network.access.tickets import GUEST_S, Ticket, encode
from swarm.network.network import Network
from swarm.network.wire.keys import Keypair
from swarm.peer.invitations.access_file import load_access
from swarm.peer.invitations.own_forwarders import named_rendezvous
from swarm.peer.invitations.run_key import can_use_mailbox, deputy_of, invitation_secret, save_run_key


@dataclass(frozen=True)
class OwnerMailbox:
    """Failures are reported as warnings."""

    run: RunConfig
    network: Network
    mailbox: RunMailbox

    @classmethod
    @contextlib.contextmanager
    def open(cls, home: Home, run: RunConfig, say: Callable[[str], None]) -> Iterator[OwnerMailbox | None]:
        """Connect the owner's command to the run's mailbox. Yields None if the run cannot have a mailbox."""

        def emit(event: Event) -> None:
            if isinstance(event, Warning | Check):
                say(f"{'warning' if isinstance(event, Warning) else 'mailbox'}: {event.text}")

        if not can_use_mailbox(run) or not (rendezvous := named_rendezvous(PeerConfig(), home, run)):
            yield None
            return
        store = home.run_store(run.run_id)
        owner = Keypair(home.key_bytes())
        with contextlib.ExitStack() as stack:
            if _try_lock(home, stack):
                keypair = owner
                ticket = Ticket(run_id=run.run_id, owner=owner.peer_id)
            else:  # the owner's peer is using that identity in another run
                keypair = deputy_of(owner)
                ticket = _invite_deputy(run, store, owner)
            network = Network(keypair)
            stack.callback(network.stop)
            network.membership.ticket = encode(ticket)
            network.membership.enter(run, load_access(store))
            network.run(
                network.start(
                    folder=home.path, listen=[], announce=[], initial_peers=[], observe=True, rendezvous=rendezvous
                )
            )
            mailbox = RunMailbox(network, store, emit)
            network.run(mailbox.look())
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


def _try_lock(home: Home, stack: contextlib.ExitStack) -> bool:
    """Keep peers out of the home folder until `stack` closes. Returns False if one is running there."""
    try:
        stack.enter_context(Home.open(home.path))
    except HomeInUse:
        return False
    return True


def _invite_deputy(run: RunConfig, store: RunStore, owner: Keypair) -> Ticket:
    """A short-lived ticket for the owner's deputy, which enters the run like an invited member. It has no date, so
    that a box that awaits the owner admits it."""
    now = time.time()
    secret = invitation_secret(run, store, owner)
    save_run_key(store, secret)  # unlike the owner, the deputy cannot derive the key of the mailbox
    invitee = Keypair(secret)
    ticket = Ticket(run_id=run.run_id, owner=owner.peer_id)
    invitation = ticket.grant(owner, "member", invitee.peer_id, date=now + GUEST_S, uses=1)
    return invitation.grant(invitee, "peer", deputy_of(owner).peer_id, date=0)

"""Attaches the mailbox to a peer of a private run, to a rendezvous peer, and to the commands of a run's owner."""

from contextlib import AbstractContextManager

from swarm.config import PeerConfig, RunConfig
from swarm.errors import HomeError
from swarm.events import Bus, Check
from swarm.home.home import Home
from swarm.host.program import print_stderr
from swarm.peer.callbacks import PeerCallback
from swarm.units import format_bytes, format_number_of
lazy from swarm.mailbox.owner_mailbox import OwnerMailbox
lazy from swarm.mailbox.peer_mailbox import PeerMailbox
lazy from swarm.mailbox.run_mailbox import RunMailbox
lazy from swarm.mailbox.server import MailboxServer
lazy from swarm.mailbox.store import MailboxStore
lazy from swarm.network.network import Network
lazy from swarm.network.wire.maddr import located_forwarders
lazy from swarm.peer.invitations.own_forwarders import named_rendezvous
lazy from swarm.peer.invitations.run_key import can_use_mailbox
lazy from swarm.peer.join.remote import OwnerRemote, Remote
lazy from swarm.peer.model_participant import Participant
lazy from swarm.peer.participant import BaseParticipant

MAILBOX_FOLDER = "mailbox"


class MailboxCallback(PeerCallback):
    modules = ("swarm.mailbox.peer_mailbox",)

    def __init__(self) -> None:
        self._served: MailboxStore | None = None
        """The boxes that a rendezvous peer keeps."""

    def open_remote(self, participant: BaseParticipant, run: RunConfig | None, run_id: str | None) -> Remote | None:
        config = participant.config
        network = participant.network
        is_private = not network.membership.is_open if run is None else can_use_mailbox(run)
        if not (run_id and is_private and participant.keeps_weights):
            return None
        if not (named_rendezvous(config, participant.home, run) or located_forwarders(config.initial_peers)):
            return None
        store = participant.home.run_store(run_id)
        return PeerMailbox(RunMailbox(network, store, participant.bus.emit), network, store, config)

    def pause_reason(self, participant: Participant) -> str:
        """A peer collects a model only while it joins."""
        remote = participant.entry.remote
        if isinstance(remote, PeerMailbox) and remote.has_newer_model(participant):
            return "to get a newer model from the mailbox"
        return ""

    async def on_rendezvous(self, network: Network, home: Home, config: PeerConfig, bus: Bus) -> None:
        if not config.mailbox:
            return
        try:
            self._served = MailboxStore(home.path / MAILBOX_FOLDER, config.mailbox)
        except OSError as error:
            raise HomeError("cannot open the mailbox", why=str(error), do="check its permissions") from None
        MailboxServer(network.endpoint, self._served, owners=config.mailbox_owners)
        whose = format_number_of(len(config.mailbox_owners), "owner") if config.mailbox_owners else "anyone"
        bus.emit(Check("mailbox", f"keeps the private runs of {whose}; {_describe_use(self._served)}", 0.0))

    def rendezvous_lines(self) -> list[str]:
        return [] if self._served is None else [f"mailbox: {_describe_use(self._served)}"]

    def open_owner_remote(self, home: Home, run: RunConfig) -> AbstractContextManager[OwnerRemote | None]:
        return OwnerMailbox.open(home, run, print_stderr)


def _describe_use(store: MailboxStore) -> str:
    runs = format_number_of(len(store), "run")
    return f"{runs} in {format_bytes(store.used_bytes)} of {format_bytes(store.quota_bytes)}"

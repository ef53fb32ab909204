"""Leaves the owner's amendment and removal notice in the mailbox of a run while the owner's peer is stopped."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from swarm.config import PeerConfig, RunConfig
from swarm.errors import SwarmError
from swarm.events import Warning
from swarm.host.home import Home
from swarm.network.network import Network
from swarm.network.wire.keys import Keypair
from swarm.participant.access_file import prepare_membership
from swarm.participant.mailbox.run_key import can_use_mailbox
from swarm.participant.mailbox.run_mailbox import RunMailbox
from swarm.participant.own_forwarders import named_rendezvous


def deposit_changes(home_folder: Path, run: RunConfig, say: Callable[[str], None]) -> None:
    """Does nothing if the run has no mailbox, or if the home folder's peer runs, since that deposits them itself."""
    with contextlib.suppress(SwarmError), Home.open(home_folder) as home:
        rendezvous = named_rendezvous(PeerConfig(), home, run)
        if not rendezvous or not can_use_mailbox(run):
            return
        network = Network(Keypair(home.key_bytes()))
        try:
            prepare_membership(network.membership, home, network.keypair, word=None, run=run, run_id=None)
            network.run(
                network.start(
                    folder=home.path,
                    listen=[],
                    announce=[],
                    initial_peers=[],
                    observe=True,
                    rendezvous=rendezvous,
                )
            )
            mailbox = RunMailbox(
                network,
                home.run_folder(run.run_id),
                lambda event: say(f"warning: {event.text}") if isinstance(event, Warning) else None,
            )
            network.run(mailbox.flush(run))
            if mailbox.is_working and mailbox.snapshot is not None:
                say("The run's mailbox has the change, and passes it on to friends who start their peers")
        finally:
            network.stop()

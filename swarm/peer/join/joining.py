"""Joins a swarm for a peer. On a terminal, a newcomer waits for the people who invited it, however long it takes."""

import math
import sys
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager

from swarm.config import PeerConfig
from swarm.errors import HomeError, NotAdmitted, SwarmError
from swarm.events import Bus, Warning
from swarm.home.home import Home
from swarm.network.nat.first_contact import warn_if_unreachable
from swarm.peer.callbacks import PeerCallback
from swarm.peer.options.kept_invitation import forget_invitation, keep_invitation
lazy from swarm.network.access.membership import run_of_ticket
lazy from swarm.peer.model_participant import Participant

JOIN_AGAIN_S = 2.0


def waits_for_peers(config: PeerConfig) -> bool:
    """Whether a person is watching who has set no timeout. Scripts and services get an exit code instead."""
    return sys.stdout.isatty() and config.ui != "json" and config.join_timeout_s == PeerConfig.join_timeout_s


def watch_first_contact(config: PeerConfig, bus: Bus) -> AbstractContextManager[None]:
    """Wraps the join, and warns at once if the peers in the command cannot be reached."""
    timeout_s = math.inf if config.initial_peers and waits_for_peers(config) else config.join_timeout_s
    return warn_if_unreachable(config.initial_peers or config.rendezvous, bus.emit, timeout_s=timeout_s)


def join_swarm(config: PeerConfig, home: Home, bus: Bus, callbacks: Sequence[PeerCallback]) -> Participant:
    """Join a run. If its peers leave meanwhile and a person is watching, wait for them and begin again.

    Returns:
        The participant that has joined. The caller must close it.

    Raises:
        SwarmError: The peer has not joined, and nothing is left to close.
    """
    if config.initial_peers:
        keep_invitation(config, home, run_of_ticket((config.ticket or "").strip().lower()) or config.run_id)
    waits = waits_for_peers(config)
    while True:
        try:
            peer = Participant(config, home, bus, callbacks, waits=waits)
            peer.join()
        except SwarmError as error:
            if isinstance(error, NotAdmitted) and config.initial_peers:
                forget_invitation(home)
            if not error.peers_have_left or isinstance(error, HomeError | NotAdmitted):
                raise
            if not waits:
                error.do = "the other peers have left: ask one of them to start theirs, then repeat this command"
                raise
            bus.emit(Warning(f"the other peers left while this one joined: {error.what}"))
            time.sleep(JOIN_AGAIN_S)
        else:
            if config.initial_peers:
                forget_invitation(home)
            return peer

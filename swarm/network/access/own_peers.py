"""Tells the peers that one command starts on this machine who the others are. They all belong to one user."""

import os
from collections.abc import Iterable
from pathlib import Path

from swarm.home.home import Home
from swarm.network.wire.keys import Keypair

OWN_PEERS_VARIABLE = "STARTED_BY_SWARM_WITH_PEERS"


def own_peers_environment(homes: Iterable[Path]) -> dict[str, str]:
    """The variables that name each other's ids to the peers of these home folders, whose identities are created if
    necessary. Raises HomeError."""
    peer_ids = []
    for folder in homes:
        with Home.open(folder) as home:
            peer_ids.append(Keypair(home.key_bytes()).peer_id)
    return {OWN_PEERS_VARIABLE: " ".join(peer_ids)}


def own_peers() -> frozenset[str]:
    """The ids of the peers that were started together with this one, including its own; empty for a peer that was
    started alone."""
    return frozenset(os.environ.get(OWN_PEERS_VARIABLE, "").split())

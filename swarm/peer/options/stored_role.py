"""Keeps `--role` with the run, so that a peer that trains nothing does not begin to train when it is resumed."""

import contextlib

from swarm.config import PeerConfig
from swarm.errors import SwarmError
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_run


def store_role(store: RunStore, role: str) -> None:
    """Store the role with the run. Raises HomeError."""
    if role == "trainer":
        store.role.delete()
        return
    store.role.write(role)


def resumed_role(config: PeerConfig) -> str:
    """The role of a peer whose options name none. A command that starts or joins a run is taken as it is."""
    if config.new_swarm or config.initial_peers:
        return "trainer"
    with contextlib.suppress(SwarmError, OSError):  # the peer reports a missing run when it starts
        home = Home.open(config.home, exclusive=False)
        store = RunStore.of(home.path, saved_run(home, config.run_id).run_id)
        if store.role.read_text() == "rendezvous":
            return "rendezvous"
    return "trainer"

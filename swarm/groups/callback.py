"""Attaches groups to the owner's peer, which announces its run, and to a rendezvous peer, which has a board."""

import contextlib

from swarm.config import PeerConfig, RunConfig
from swarm.events import Bus
from swarm.home.home import Home
from swarm.peer.callbacks import PeerCallback
from swarm.peer.supervision.peer_signals import Stop
lazy from swarm.groups.announcer import announcing, invited_members
lazy from swarm.groups.board import Board
lazy from swarm.groups.owned_group import OwnedGroup, with_group_rendezvous
lazy from swarm.network.network import Network
lazy from swarm.peer.model_participant import Participant


class GroupsCallback(PeerCallback):
    def __init__(self) -> None:
        self._announcement = contextlib.ExitStack()

    def configure(self, config: PeerConfig) -> PeerConfig:
        return with_group_rendezvous(config)

    def on_join(self, participant: Participant, stop: Stop) -> None:
        if participant.is_owner:
            self._announcement.enter_context(announcing(participant))

    def close(self, participant: Participant) -> None:
        self._announcement.close()

    async def on_rendezvous(self, network: Network, home: Home, config: PeerConfig, bus: Bus) -> None:
        await Board().start(network)

    def known_members(self, home: Home, run: RunConfig, names: dict[str, str]) -> dict[str, str]:
        cards = OwnedGroup(home.path).roster().cards
        members = dict.fromkeys(invited_members(home.run_store(run.run_id)), "") | names
        for member, name in members.items():
            if not name and member in cards:
                members[member] = cards[member].name
        return members

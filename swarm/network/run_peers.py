"""Answers the questions of a peer's links about the other peers of its run, from the directory once there is one."""

from collections.abc import Sequence

from swarm.errors import PeerGone
from swarm.network.access.membership import Membership
from swarm.network.discovery.peer_directory import PeerDirectory
from swarm.network.nat import reachability
from swarm.network.nat.hole_punching import HolePuncher
from swarm.network.nat.rendezvous import RendezvousLinks
from swarm.network.transport.peer_lookup import PeerLookup
from swarm.network.wire.maddr import forwarders_in


class RunPeers(PeerLookup):
    """Links are accepted and dialed before the run is known, so this exists before what it asks."""

    def __init__(self, me: str, membership: Membership) -> None:
        self._me = me
        self._membership = membership
        self._directory: PeerDirectory | None = None
        self._punchers: Sequence[HolePuncher] = ()

    def use_rendezvous(self, rendezvous: RendezvousLinks) -> None:
        """Count these rendezvous peers as forwarders. Call it before the first dial."""
        self._rendezvous = rendezvous

    def use_directory(self, directory: PeerDirectory, punchers: Sequence[HolePuncher]) -> None:
        """Look peers up in this directory, and ask these punchers one by one to open a way through a router."""
        self._punchers = punchers
        self._directory = directory

    def takes_part(self, peer_id: str) -> bool:
        return self._directory is not None and self._directory.has_sent_status(peer_id)

    async def find_maddrs(self, peer_id: str, maddrs: list[str]) -> list[str]:
        directory = self._directory
        if directory is None:
            return maddrs
        theirs = directory.reach_of(peer_id)
        punched = None
        if theirs == reachability.PUNCHED and reachability.can_dial(directory.reach, theirs):
            for puncher in self._punchers:
                punched = punched or await puncher.request_introduction(peer_id)
        try:
            maddrs = await directory.addresses_to_dial(peer_id, maddrs)
        except PeerGone:
            if punched is None:
                raise
            return [punched]
        return maddrs if punched is None else [punched, *maddrs]

    def find_forwarders(self, peer_id: str, maddrs: list[str]) -> list[str] | None:
        if peer_id == self._me or self._membership.is_removed(peer_id):
            return None
        if self._directory is not None and peer_id in self._directory.known():
            return self._directory.forwarders_of(peer_id, rendezvous=self._rendezvous)
        return [forwarder for forwarder, _ in forwarders_in(maddrs) if forwarder in self._rendezvous]

    def forwarded_maddrs(self, peer_id: str) -> list[str]:
        return [] if self._directory is None else self._directory.forwarded_maddrs(peer_id)

    def forget(self, peer_id: str) -> None:
        if self._directory is not None:
            self._directory.forget(peer_id)

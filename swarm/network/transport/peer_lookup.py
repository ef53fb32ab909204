"""What links need to know about other peers: who takes part in the run, and where to dial them."""


class PeerLookup:
    """This base class knows nobody, and dials the addresses that a caller gives. run_peers.py knows a run's peers."""

    def takes_part(self, peer_id: str) -> bool:
        """Return whether that peer is known to take part in the run."""
        return False

    async def find_maddrs(self, peer_id: str, maddrs: list[str]) -> list[str]:
        """Return where to dial a peer now, for a caller that knows these addresses.

        Raises:
            PeerGone: That peer is not to be dialed.
        """
        return maddrs

    def find_forwarders(self, peer_id: str, maddrs: list[str]) -> list[str] | None:
        """Return the ids of the forwarders that a peer is connected to, or None if it must not be dialed."""
        return []

    def forwarded_maddrs(self, peer_id: str) -> list[str]:
        """Return a peer's addresses through forwarders and relays, which the caller of a dial may lack."""
        return []

    def forget(self, peer_id: str) -> None:
        """Forget a peer that does not belong to the run any more."""


NOBODY = PeerLookup()

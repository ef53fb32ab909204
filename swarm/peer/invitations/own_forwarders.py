"""The forwarders through which others can reach this peer: rendezvous peers, a relay, and public peers of its run."""

import hashlib
from collections.abc import Sequence

from swarm.config import PeerConfig, RunConfig
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.network.nat.reachability import OUTBOUND, PUBLIC, PUNCHED
from swarm.network.network import Network
from swarm.network.wire.maddr import is_forwarded, ranked, through
from swarm.network.wire.relay_address import through_relay
from swarm.units import maddr_problem

GROUP_RENDEZVOUS_FILE = RunStore.rendezvous.path.name
"""A group keeps its rendezvous peers in the same way as a run"""
MAX_RUN_FORWARDERS = 2
MAX_STATUS_MADDR = 200
"""The most characters of an address (see `Maddr` in network/wire/records.py)"""


class OwnForwarders:
    """Keeps track of the peers that forward links to this one. `update` runs on the network's event loop; the rest may
    be used from any thread."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._in_run: dict[str, str] = {}
        """This peer's address through each forwarder"""
        self.has_rendezvous = False
        """Whether a rendezvous peer was connected at the last update"""

    @property
    def maddrs(self) -> list[str]:
        """This peer's forwarded addresses, for its status."""
        relayed = [through_relay(self._network.peer_id)] if self._network.relayed_links.relay else []
        return [*self._network.rendezvous.own_maddrs(located=False), *relayed, *self._in_run.values()]

    def update(self, reach: str) -> None:
        """Keep the forwarders that are still linked, and replace the others. Each peer ranks the candidates in its own
        random order, which spreads the load."""
        network = self._network
        me = self._network.peer_id
        self.has_rendezvous = bool(network.rendezvous.linked())
        alive = network.directory.alive()
        candidates = {}
        for peer_id in network.endpoint.linked_forwarders() if reach in (PUNCHED, OUTBOUND) else []:
            if peer_id in alive and alive[peer_id].reach in (PUBLIC, ""):
                maddrs = [through(one, me) for one in ranked(alive[peer_id].maddrs) if not is_forwarded(one)]
                maddrs = [one for one in maddrs if len(one) <= MAX_STATUS_MADDR]
                candidates[peer_id] = maddrs[0] if maddrs else through(peer_id, me)

        def rank(peer_id: str) -> tuple[bool, bytes]:
            return peer_id not in self._in_run, hashlib.sha256(f"{me}/{peer_id}".encode()).digest()

        order = sorted(candidates, key=rank)
        self._in_run = {peer_id: candidates[peer_id] for peer_id in order[:MAX_RUN_FORWARDERS]}

    def describe(self, reach: str) -> str:
        """What the `reachable` line adds about the rendezvous peers; empty if they do not matter."""
        maddrs = self._network.rendezvous.maddrs
        if not maddrs or (reach == PUBLIC and self.has_rendezvous):
            return ""
        hosts = ", ".join(dict.fromkeys(maddr.split("/")[2] for maddr in maddrs))
        if self.has_rendezvous:
            return f"; others reach it through the rendezvous peer at {hosts}"
        return f"; the rendezvous peer at {hosts} does not answer, and is tried again"


def named_rendezvous(config: PeerConfig, home: Home, run: RunConfig | None) -> list[str]:
    """The rendezvous peers of the command line and, if `run` is resumed, those that were named for it before."""
    saved = []
    if run is not None and not config.new_swarm:
        saved = RunStore.of(home.path, run.run_id).rendezvous.read_words()
    return [*config.rendezvous, *(maddr for maddr in saved if not maddr_problem(maddr, needs_peer_id=True))]


def is_group_rendezvous(home: Home, maddrs: Sequence[str]) -> bool:
    """Whether the home folder's group already waits at one of these addresses, which therefore is no mistake."""
    file = home.group_folder / GROUP_RENDEZVOUS_FILE
    return file.is_file() and not set(maddrs).isdisjoint(file.read_text(encoding="utf-8", errors="replace").split())


def save_rendezvous(store: RunStore, maddrs: Sequence[str]) -> None:
    """Store the addresses of the run's rendezvous peers. Raises HomeError."""
    if maddrs:
        store.rendezvous.write_words(maddrs)
    else:
        store.rendezvous.delete()

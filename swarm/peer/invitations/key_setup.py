"""Decides which keys a starting peer has (network/access/address_keys.py): before it knows its run, and afterwards.

A line does not name its run. So its key is kept only once a peer that has the key is seen to be in the same run.
Otherwise the members of one run would get the key of another.
"""

import asyncio
from collections.abc import Sequence

from swarm.config import PeerConfig, RunConfig
from swarm.errors import ConfigError
from swarm.home.address_key import key_in
from swarm.home.home import Home
from swarm.network.access.address_keys import AddressKeys
from swarm.network.discovery import join
from swarm.network.network import Network
from swarm.network.wire.maddr import peer_id_of
from swarm.peer.invitations.key_file import load_keys


def keys_while_joining(config: PeerConfig, home: Home, expected: RunConfig | None, *, is_chosen: bool) -> AddressKeys:
    """The keys that a peer uses until it has entered a run. `expected`: the stored or new run that the peer will
    probably enter; certainly if `is_chosen`."""
    keys = AddressKeys()
    if expected is not None:
        keys = load_keys(home, expected, no_key=config.no_key)
    if key := key_in(config.initial_peers):
        keys.known = [key, *(other for other in keys.known if other != key)]
        keys.is_required = True
    elif not is_chosen:  # the peers in the line may be in another run by now, and that one is joined
        keys.contributors |= set(map(peer_id_of, config.initial_peers))
    return keys


async def settle_keys(
    network: Network, config: PeerConfig, home: Home, run: RunConfig, *, named: Sequence[str], is_found: bool
) -> None:
    """Give the network the keys of the run that it enters. `named`: the peers of the line that have answered.
    `is_found`: the run is theirs. Raises ConfigError."""
    if run.is_private and config.no_key:
        raise ConfigError(
            "--no-key does not apply to this run",
            why="it is private, so people need an invitation",
            do="leave it out, or start a run with --open",
        )
    key = key_in(config.initial_peers)
    links = [await network.endpoint.link_to(peer_id) for peer_id in named if network.endpoint.is_linked(peer_id)]
    is_offered_keyless = is_found and not key and any(link.hints.get("keyless") for link in links)
    no_key = config.no_key or (is_offered_keyless and not home.run_store(run.run_id).address_keys.exists())
    keys = await asyncio.to_thread(load_keys, home, run, no_key=no_key)
    if is_found and not key:
        keys.contributors |= set(named)
    is_new_key = key and key not in keys.known and not run.is_private
    if is_new_key and (is_found or await join.is_in_run(network.endpoint, named, run.run_id)):
        keys.add([key])
    network.membership.keys = keys

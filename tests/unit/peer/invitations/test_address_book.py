"""Whom a peer ever met: it must find back, however many others it has met since."""

import asyncio
from pathlib import Path

import pytest

from swarm.errors import HomeError
from swarm.home.home import MAX_ADDRESSES, Home
from swarm.network.wire.keys import Keypair
from swarm.peer.invitations.address_book import ADDRESSES_PER_PEER, AddressBook

PEERS = [Keypair(bytes([number]) * 32).peer_id for number in range(100)]


def maddr(host: str, peer_id: str) -> str:
    return f"/ip4/{host}/tcp/31337/p2p/{peer_id}"


def written(home: Home, *meetings: list[list[str]]) -> dict[str, list[str]]:
    async def scenario() -> None:
        book = AddressBook(home, me=PEERS[0])
        for peers in meetings:
            book.remember(peers)
            while book._writing is not None and not book._writing.done():
                await asyncio.sleep(0.001)

    asyncio.run(scenario())
    return AddressBook(home, me=PEERS[0]).known_peers()


def test_each_peer_has_its_farthest_reaching_addresses_and_the_last_one_met_is_first(tmp_path: Path) -> None:
    many = [maddr(host, PEERS[1]) for host in ("127.0.0.1", "172.17.0.1", "192.168.1.5", "8.8.8.8", "10.0.0.7")]
    with Home.open(tmp_path) as home:
        found = written(home, [many], [[maddr("9.9.9.9", PEERS[2])], [maddr("9.9.9.8", PEERS[0])]])
    assert list(found) == [PEERS[2], PEERS[1]], "and not itself"
    assert found[PEERS[1]] == [maddr(host, PEERS[1]) for host in ("8.8.8.8", "192.168.1.5", "10.0.0.7")]


def test_present_peer_is_not_evicted_by_newcomers(tmp_path: Path) -> None:
    stays, comes = (
        [maddr("8.8.8.8", PEERS[1])],
        [[maddr(f"10.0.{n}.{k}", PEERS[n]) for k in range(9)] for n in range(2, 100)],
    )
    assert ADDRESSES_PER_PEER * len(comes) > MAX_ADDRESSES
    with Home.open(tmp_path) as home:
        assert PEERS[1] not in written(home, [stays], comes)
        assert PEERS[1] in written(home, comes[:50], [stays], comes[50:])


def test_concurrent_updates_are_saved_and_a_full_disk_is_tolerated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(home: Home) -> None:
        book = AddressBook(home, me=PEERS[0])
        for peer_id in PEERS[1:6]:
            book.remember([[maddr("8.8.8.8", peer_id)]])
        assert book._writing is not None
        await book._writing

    with Home.open(tmp_path) as home:
        asyncio.run(scenario(home))
        assert set(AddressBook(home, me=PEERS[0]).known_peers()) == set(PEERS[1:6])

        def full(maddrs: object) -> None:
            raise HomeError("the disk is full")

        monkeypatch.setattr(home, "remember", full)
        asyncio.run(scenario(home))

"""Which forwarders a peer names, and which of them its home folder keeps."""

import asyncio
from types import SimpleNamespace

from swarm.config import PeerConfig
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.network.nat.rendezvous import RendezvousLinks
from swarm.network.wire.maddr import through
from swarm.peer.invitations.address_book import AddressBook
from swarm.peer.invitations.own_forwarders import OwnForwarders, named_rendezvous, save_rendezvous
from tests.swarm.network_support import RUN, key_of, status

ME, PUBLIC, OTHER = key_of("me"), *(f"/ip4/8.8.8.8/tcp/{port}/p2p/{key_of(port)}" for port in (1, 2))


def forwarders(alive, *, rendezvous=(), linked=True):
    endpoint = SimpleNamespace(peer_id=ME, linked_forwarders=lambda: list(alive), is_linked=lambda peer_id: linked)
    return OwnForwarders(
        SimpleNamespace(
            peer_id=ME,
            endpoint=endpoint,
            directory=SimpleNamespace(alive=lambda: alive),
            rendezvous=RendezvousLinks(endpoint, rendezvous),
            relayed_links=SimpleNamespace(relay=""),
        )
    )


def test_a_peer_behind_a_router_names_two_public_peers_and_keeps_them():
    def peer(number, host="/ip4/8.8.8.8", reach="public"):
        return {key_of(number): status(reach=reach, maddrs=[f"{host}/tcp/{number}/p2p/{key_of(number)}"])}

    alive = peer(1) | peer(2, f"/dns4/{'a' * 100}.org") | peer(3, reach="punched")
    own = forwarders(alive)
    own.update("public")
    assert own.maddrs == []
    own.update("outbound")
    assert set(own.maddrs) == {through(PUBLIC, ME), through(key_of(2), ME)} and status(maddrs=own.maddrs)
    before = own.maddrs
    for number in range(4, 20):
        alive |= peer(number)
    own.update("outbound")
    assert own.maddrs == before
    del alive[key_of(1)]
    own.update("outbound")
    assert len(own.maddrs) == 2 and through(PUBLIC, ME) not in own.maddrs


def test_a_status_does_not_locate_the_rendezvous_peer_and_the_user_hears_of_an_outage():
    for linked, text in ((True, "through the rendezvous peer at 8.8.8.8"), (False, "8.8.8.8 does not answer")):
        own = forwarders({}, rendezvous=[PUBLIC], linked=linked)
        own.update("outbound")
        assert own.maddrs == [through(key_of(1), ME)] and text in own.describe("outbound")


def test_a_resumed_run_has_its_rendezvous_peers_and_a_new_start_only_those_named(tmp_path):
    with Home.open(tmp_path) as home:
        save_rendezvous(RunStore(home.run_folder(RUN.run_id)), [PUBLIC, "damaged"])
        assert named_rendezvous(PeerConfig(rendezvous=[OTHER]), home, RUN) == [OTHER, PUBLIC]
        assert named_rendezvous(PeerConfig(new_swarm=True), home, RUN) == []
        assert named_rendezvous(PeerConfig(), home, None) == []
        save_rendezvous(RunStore(home.run_folder(RUN.run_id)), [])
        assert named_rendezvous(PeerConfig(), home, RUN) == []


def test_the_address_book_makes_no_rendezvous_peer_of_what_others_name(tmp_path):
    friend = key_of("friend")

    async def remember(book):
        book.remember([[through(OTHER, friend), through(key_of(1), friend)]])
        await book._writing

    with Home.open(tmp_path) as home:
        asyncio.run(remember(book := AddressBook(home, me=ME)))
        assert book.known_peers() == {friend: home.address_book} == {friend: [through(key_of(1), friend)]}

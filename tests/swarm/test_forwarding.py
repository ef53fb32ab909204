"""Forwarded links between real daemons on loopback. Peers without a usable address stand for those behind routers;
real routers are in tests/lab/test_rendezvous.py."""

import asyncio
import dataclasses
import time

import pytest

from swarm.config import AccessConfig
from swarm.errors import NobodyAnswers, NotAdmitted, PeerGone, PeerRefused
from swarm.network.access.tickets import Ticket, encode
from swarm.network.discovery import join
from swarm.network.nat import forwarded_links, forwarder, rendezvous
from swarm.network.transport.direct_streams import open_stream
from swarm.network.wire.maddr import through
from tests import features
from tests.swarm.network_support import (
    LOOPBACK,
    OFTEN,
    PATIENCE_S,
    RUN,
    alive,
    call,
    key,
    key_of,
    meet,
    start_directory,
    status,
    until,
)

MB = 1024 * 1024


def start_rendezvous(nets, name="rendezvous", listen=LOOPBACK):
    network = nets.make(name)
    network.run(features.start_rendezvous(network, folder=nets._folder, listen=listen, announce=[]))
    return network


def hidden(nets, name, public, *, network=None, **more):
    """A peer that is connected to the rendezvous peer `public`, and whose only address leads through it."""
    network = network or nets.make(name)
    options = {"listen": LOOPBACK, "announce": ["/ip4/127.0.0.1/tcp/1"], "initial_peers": [], **more}
    network.run(network.start(folder=nets._folder, rendezvous=public.maddrs, join_timeout_s=PATIENCE_S, **options))
    network.run(network.rendezvous.wait_until_linked(PATIENCE_S))
    network.maddrs = network.rendezvous.own_maddrs(located=True)

    async def echo(link, header, body):
        return header, body

    network.endpoint.register_handler("echo", echo, rate=OFTEN, max_body=8 * MB)
    return network


def trio(nets):
    public = start_rendezvous(nets)
    return public, hidden(nets, "one", public), hidden(nets, "two", public)


@pytest.mark.slow
def test_two_hidden_peers_talk_through_a_rendezvous_peer_until_one_leaves(nets):
    public, one, two = trio(nets)
    body = bytes(range(256)) * 4096
    assert call(one, two, "echo", {"a": 1}, body, max_answer=MB) == ({"a": 1}, body)
    assert call(two, one, "echo", {"b": 2}) == ({"b": 2}, b"")
    assert one.endpoint.direct_link(two.peer_id) is None and len(public.forwarder) == 1
    assert public.endpoint.bytes_sent > public.endpoint.forwarded_bytes > 2 * MB
    with pytest.raises(PeerRefused, match="direct connection"):
        call(one, two, "probe", {"port": 5000})
    two.stop()
    until(lambda: not one.endpoint.is_linked(two.peer_id) and not len(public.forwarder), "the end of the link")
    with pytest.raises(PeerGone, match="not connected here"):
        call(one, two, "echo")


@pytest.mark.nightly
def test_forwarding_keeps_to_the_upload_limit(nets):
    public, one, two = trio(nets)
    public.endpoint.limit_upload(500_000)
    began = time.monotonic()
    call(one, two, "echo", {}, bytes(MB // 2), max_answer=MB)
    assert public.endpoint.forwarded_bytes > MB
    assert public.endpoint.forwarded_bytes < 500_000 * (time.monotonic() - began + 0.3)


@pytest.mark.slow
def test_a_receiver_that_does_not_read_stops_the_sender_and_loses_the_link(nets, monkeypatch):
    public, one, two = trio(nets)
    monkeypatch.setattr(forwarder, "FORWARD_IDLE_S", 2.0)
    link = one.run(one.endpoint.link_to(two.peer_id, maddrs=two.maddrs))
    two.call_soon(two.endpoint._best_link(one.peer_id)._tasks[0].cancel)  # its read loop

    async def flood():
        with pytest.raises(OSError):
            for _ in range(200):
                link._writer.write(bytes(MB))
                await link._writer.drain()

    one.run(flood(), timeout_s=PATIENCE_S)
    assert not len(public.forwarder) and public.endpoint.forwarded_bytes < 50 * MB


@pytest.mark.nightly
def test_links_are_bounded_in_number_and_places_come_back(nets, monkeypatch):
    public, one, two = trio(nets)
    three = hidden(nets, "three", public)
    call(one, two, "echo")
    for where, name, text in (
        (forwarder, "MAX_ASKED_BY_PEER", "for one peer"),
        (public.forwarder, "_capacity", "its limit"),
    ):
        with monkeypatch.context() as patch, pytest.raises(PeerGone, match=text):
            patch.setattr(where, name, 1)
            call(one, three, "echo")
    with monkeypatch.context() as patch, pytest.raises(PeerGone, match="too many links"):
        patch.setattr(forwarded_links, "MAX_ACCEPTED_OF_FORWARDER", 1)
        call(three, two, "echo")
    monkeypatch.setattr(forwarder, "ATTACH_S", 2.0)
    answer, _ = three.run(
        three.rendezvous.endpoint.call(public.peer_id, "forward", {"peer_id": one.peer_id}, deadline_s=PATIENCE_S)
    )

    async def attach_with_the_token_of_others():
        reader, writer, _ = await open_stream(two.endpoint.p2p, public.peer_id, [], forwarder.FORWARD_PROTOCOL)
        writer.write(bytes.fromhex(answer["token"]))
        return await asyncio.gather(reader.read(), return_exceptions=True)

    [received] = two.run(attach_with_the_token_of_others(), timeout_s=PATIENCE_S)
    assert received == b"" or isinstance(received, OSError)
    until(lambda: len(public.forwarder) == 1 and not one.forwarded_links._accepted, "the unused place")


@pytest.mark.slow
def test_a_rendezvous_peer_learns_nothing_of_a_private_run_and_admits_nobody_to_it(nets):
    run = dataclasses.replace(RUN, access=AccessConfig(owner=key_of("owner"), join="invite"))
    ticket, now = Ticket(run_id=run.run_id, owner=key_of("owner")), time.time()
    invitation = ticket.grant(key("owner"), "member", key_of("invitation"), date=now + 600, uses=1)
    tickets = {"owner": ticket, "friend": invitation.grant(key("invitation"), "peer", key_of("friend"), date=now)}
    public, members = start_rendezvous(nets), {name: nets.make(name) for name in tickets}
    for name, network in members.items():
        network.membership.ticket = encode(tickets[name])
        network.membership.enter(run)
    owner = hidden(nets, "", public, network=members["owner"])
    join.serve_run(owner.endpoint, run)
    friend = hidden(nets, "", public, network=members["friend"], initial_peers=owner.maddrs)
    assert friend.run(join.find_run(friend.endpoint, friend.dht, [owner.peer_id], run_id=None, deadline_s=1)) == run
    assert [link.ticket for link in public.endpoint._all_links()] == ["", ""]
    with pytest.raises(PeerRefused, match="no such method"):
        call(public, owner, "run")
    with pytest.raises(NotAdmitted):
        hidden(nets, "stranger", public, initial_peers=owner.maddrs)
    assert owner.endpoint.linked_peers() == [friend.peer_id]


def enter(network, *, reach, maddrs):
    async def start():
        network.start_directory(run_id=RUN.run_id, my_status=lambda: status(reach=reach, maddrs=maddrs))
        network.directory.reach = reach

    network.run(start())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("is_willing", [True, False])
def test_a_public_peer_of_the_run_forwards_between_two_that_nobody_can_dial(nets, is_willing):
    public = nets.start("public", introduce=is_willing)
    start_directory(public)
    one, two = (nets.start(name, initial_peers=public.maddrs, observe=True) for name in ("one", "two"))
    for network in (one, two):
        enter(network, reach="outbound", maddrs=[through(public.maddrs[0], network.peer_id)])
        meet(network, public)
    if is_willing:
        until(lambda: two.peer_id in alive(one) and one.peer_id in alive(two), "both to hear each other")
        assert len(public.forwarder) >= 1 and not one.directory.is_out_of_reach(two.peer_id)
    else:
        until(lambda: two.peer_id in one.directory.known())
        with pytest.raises(PeerGone, match="no such method"):
            call(one, two, "status")


@pytest.mark.slow
def test_a_rendezvous_peer_that_only_another_peer_names_is_never_contacted(nets):
    public, theirs = nets.start("public"), start_rendezvous(nets)
    start_directory(public)
    one = nets.start("one", initial_peers=public.maddrs, observe=True)
    two = nets.start("two", initial_peers=public.maddrs, rendezvous=theirs.maddrs, observe=True)
    two.run(two.rendezvous.link_to(theirs.peer_id))
    for network in (one, two):
        enter(network, reach="outbound", maddrs=network.rendezvous.own_maddrs(located=False))
        meet(network, public)
    until(lambda: two.peer_id in alive(one), "a link through the public peer")
    connected = theirs.run(theirs.endpoint.p2p.list_peers())
    assert [peer.peer_id.to_base58() for peer in connected] == [two.peer_id]


@pytest.mark.slow
def test_a_direct_link_replaces_a_forwarded_one(nets, monkeypatch):
    monkeypatch.setattr(forwarded_links, "GO_DIRECT_S", (0.2,))
    monkeypatch.setattr(forwarder, "FORWARD_IDLE_S", 2.0)
    public = start_rendezvous(nets)
    one, two = hidden(nets, "one", public), hidden(nets, "two", public, announce=[])
    call(one, two, "echo")
    assert one.endpoint.direct_link(two.peer_id) is None
    closed, direct = [], two.run(two._daemon.addresses())
    one.endpoint.subscribe(on_link_closed=closed.append)
    one.peers.find_maddrs = lambda peer_id, maddrs: asyncio.sleep(0, direct)
    until(lambda: one.endpoint.direct_link(two.peer_id) and not len(public.forwarder), "the forwarded link to end")
    assert call(two, one, "echo", {"a": 1})[0] == {"a": 1} and closed == []


@pytest.mark.nightly
def test_peers_come_back_when_the_rendezvous_peer_does(nets, monkeypatch):
    monkeypatch.setattr(rendezvous, "REDIAL_S", 0.5)
    public, one, two = trio(nets)
    call(one, two, "echo")
    public.stop()
    until(lambda: not one.endpoint.is_linked(two.peer_id) and not two.rendezvous.linked())
    start_rendezvous(nets, listen=[public.maddrs[0].partition("/p2p/")[0]])
    until(lambda: one.rendezvous.linked() and two.rendezvous.linked())
    assert call(two, one, "echo", {"a": 1})[0] == {"a": 1}


@pytest.mark.nightly
def test_an_address_given_to_the_wrong_option_is_explained(nets, monkeypatch):
    monkeypatch.setattr(join, "FIRST_TRY_S", 2.0)
    public, in_run = start_rendezvous(nets), nets.start("in run")
    with pytest.raises(NobodyAnswers, match="swarm start MODEL DATA --rendezvous"):
        nets.start("one", initial_peers=public.maddrs)
    with pytest.raises(NobodyAnswers, match="give its address to --initial-peers"):
        hidden(nets, "two", in_run)
    with pytest.raises(NobodyAnswers, match="not connected here"):
        nets.start("three", initial_peers=[through(public.maddrs[0], key_of("away"))], join_timeout_s=1.0)

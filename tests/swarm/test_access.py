"""Runs that only invited people can enter: no handler runs for a stranger, and whom the owner removes is out."""

import dataclasses
import time

import pytest
from hivemind.p2p import PeerID

from swarm.config import AccessConfig
from swarm.errors import NotAdmitted, PeerGone, PeerRefused
from swarm.network.access.membership import REMOVED
from swarm.network.access.tickets import Ticket, encode
from swarm.network.discovery import join
from swarm.network.wire.maddr import without_peer_id
from tests.swarm.network_support import (
    KEY,
    LOOPBACK,
    PATIENCE_S,
    RUN,
    alive,
    call,
    key,
    key_of,
    meet,
    sealed,
    start_directory,
    store,
    until,
)  # fmt: skip

OWNER = key("owner")
INVITED_RUN = dataclasses.replace(RUN, access=AccessConfig(owner=OWNER.peer_id, join="invite"))
OWNERS = Ticket(run_id=INVITED_RUN.run_id, owner=OWNER.peer_id)


def ticket_of(name, *, uses=1):
    secret = key(f"invitation of {name}")
    invitation = OWNERS.grant(OWNER, "member", secret.peer_id, date=time.time() + 600, uses=uses)
    return invitation.grant(secret, "peer", key_of(name), date=time.time())


def enter(nets, name, *, run=INVITED_RUN, ticket=None, initial_peers=(), **more):
    """A network in the run, which is known to it from the start."""
    network = nets.make(name)
    network.membership.ticket = encode(ticket or (OWNERS if name == "owner" else ticket_of(name)))
    network.membership.enter(run)
    network.run(
        network.start(
            folder=nets._folder,
            listen=LOOPBACK,
            announce=[],
            initial_peers=list(initial_peers),
            join_timeout_s=PATIENCE_S,
            **more,
        )
    )
    network.run(network.enter(run))
    start_directory(network, run=run, name=name)
    return network


def swarm(nets, *names, **more):
    first = enter(nets, names[0], **more)
    rest = [enter(nets, name, initial_peers=first.maddrs, **more) for name in names[1:]]
    for network in rest:
        meet(network, first)
    until(lambda: all(len(alive(network)) == len(rest) for network in (first, *rest)), "all to meet")
    return first, *rest


@pytest.mark.slow
def test_people_of_the_run_meet_and_others_are_told_why_not(nets):
    owner, friend = swarm(nets, "owner", "friend")
    owner.run(join.publish_run(owner.dht, INVITED_RUN, [], owner.peer_id))
    found = join.find_run(friend.endpoint, friend.dht, [owner.peer_id], run_id=None, deadline_s=PATIENCE_S)
    assert friend.run(found) == INVITED_RUN
    began = time.monotonic()
    with pytest.raises(NotAdmitted, match="may not take part") as caught:
        nets.start("stranger", initial_peers=owner.maddrs)
    assert "only for people who were invited" in caught.value.why and "invitation" in caught.value.do
    assert time.monotonic() - began < PATIENCE_S, "it does not try until its deadline"


@pytest.mark.slow
def test_dialing_peer_checks_the_other_sides_ticket(nets):
    stranger, friend = nets.start("stranger"), enter(nets, "friend")
    with pytest.raises(PeerRefused, match="only for people who were invited"):
        call(friend, stranger, "probe", {"port": 2000})
    assert not friend.endpoint.linked_peers()


@pytest.mark.slow
def test_the_dht_answers_and_stores_for_people_of_the_run_only(nets):
    owner, friend = swarm(nets, "owner", "friend")
    assert owner.run(owner.dht.publish(KEY, "mine", ttl_s=60))
    until(lambda: friend.run(friend.dht.entries(KEY)) == {owner.peer_id: "mine"}, "the record")
    soon = time.time() + 60.5
    assert store(owner, value=sealed(expires=soon), expires=soon) == [False]
    stranger = nets.start("stranger")
    stranger.run(
        stranger._daemon.p2p._client.connect(
            PeerID.from_base58(owner.peer_id), [without_peer_id(owner.maddrs[0], owner.peer_id)]
        )
    )
    stranger.run(stranger.dht.add_to_routing_table(owner.peer_id))
    assert not stranger.dht.knows(owner.peer_id) and not owner.dht.knows(stranger.peer_id)
    assert (
        stranger.run(
            stranger.dht._node.protocol.call_find(PeerID.from_base58(owner.peer_id), [stranger.dht._node.node_id])
        )
        is None
    )


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "run", [INVITED_RUN, dataclasses.replace(RUN, access=AccessConfig(owner=OWNER.peer_id))], ids=["invite", "open"]
)
@pytest.mark.slow
def test_removed_peer_is_refused_and_told_also_after_returning(nets, run):
    owner, friend, other = swarm(nets, "owner", "friend", "other", run=run)
    assert owner.run(owner.notices.remove(OWNER, friend.peer_id)) >= 1
    for network in (owner, other):
        until(lambda network=network: not network.endpoint.is_linked(friend.peer_id), "the end of its links")
        assert friend.peer_id not in alive(network) and friend.peer_id not in network.directory.known()
        with pytest.raises(PeerGone, match="was removed"):
            call(network, friend, "probe", {"port": 2000})
    assert REMOVED in friend.membership.reason_to_leave(friend.peer_id, is_alone=False)
    assert alive(owner).keys() == {other.peer_id}
    friend.stop()
    owner.stop()
    with pytest.raises(NotAdmitted, match="may not take part") as caught:
        enter(nets, "friend", run=run, initial_peers=other.maddrs)
    assert REMOVED in caught.value.why
    late = enter(nets, "late", run=run, initial_peers=other.maddrs)  # while the owner is away
    until(lambda: late.membership.is_removed(friend.peer_id), "the notice")


@pytest.mark.slow
def test_refusal_tells_a_peer_of_its_removal(nets):
    owner, friend = swarm(nets, "owner", "friend")
    owner.run(withdraw(owner, friend.peer_id))  # first, because both dial again as soon as a link ends
    friend.run(close_links(friend))
    until(lambda: friend.membership.removed_by and not friend.endpoint.linked_peers(), "its own next dial")
    with pytest.raises(PeerRefused, match=REMOVED):
        call(friend, owner, "probe", {"port": 2000})
    assert friend.membership.reason_to_leave(friend.peer_id, is_alone=True) == REMOVED


async def close_links(network):
    for link in network.endpoint._all_links():
        link.close()


async def withdraw(network, peer_id):
    network.membership.remove(OWNER, peer_id)

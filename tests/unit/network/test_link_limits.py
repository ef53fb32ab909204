"""Who gets one more link where many want one. A swarm of strangers must not keep out the peers of the run."""

from dataclasses import dataclass

import pytest

from swarm.network.transport.connection_limits import (
    MAX_LINKS,
    MAX_OF_ONE_NETWORK,
    MAX_STRANGERS,
    ROOMY,
    has_capacity,
    network_of,
)


@dataclass(frozen=True)
class Linked:
    peer_id: str
    observed_maddr: str


def at(host):
    return f"/ip4/{host}/tcp/5000"


def many(count, *, of="stranger", host="8.0.{}.1"):
    """`host` may have the number of the peer in it, so that each is in a network of its own."""
    return [Linked(f"{of} {number}", at(host.format(number % 256))) for number in range(count)]


def is_friend(peer_id):
    return peer_id.startswith("friend")


def may(peer_id, links, *, host="9.9.9.9"):
    return has_capacity(peer_id, at(host), links, is_known=is_friend)


def test_half_of_the_places_are_for_peers_of_the_run():
    crowd = many(MAX_STRANGERS)
    assert may("stranger x", crowd[1:]) and not may("stranger x", crowd)
    friends = many(MAX_LINKS - MAX_STRANGERS, of="friend")
    assert may("friend x", [*crowd, *friends[1:]]) and not may("friend x", [*crowd, *friends])


def test_one_peer_gets_four_links():
    links = [Linked("friend 1", at("8.0.0.1"))] * 3
    assert may("friend 1", links) and not may("friend 1", [*links, links[0]]) and may("friend 2", [*links, links[0]])


def test_one_network_cannot_take_the_places_of_all_others():
    neighbors = many(ROOMY, host="7.7.7.{}")
    assert not may("stranger x", neighbors, host="7.7.7.7") and may("stranger x", neighbors, host="7.7.8.7")
    few = [*neighbors[: MAX_OF_ONE_NETWORK - 1], *many(ROOMY)]
    assert may("stranger x", few, host="7.7.7.7")


def test_a_crowd_behind_one_address_gets_in_one_after_another():
    """As 200 students do that start at the same moment: each is a stranger until it has sent its status."""
    linked = many(ROOMY)
    for number in range(200):
        assert may(f"student {number}", linked, host="7.7.7.7")
        linked.append(Linked(f"friend {number}", at("7.7.7.7")))


@pytest.mark.parametrize(("one", "other", "same"), [
    ("/ip4/7.7.7.1/tcp/1", "/ip4/7.7.7.255/tcp/2/p2p/x", True), ("/ip4/7.7.7.1/tcp/1", "/ip4/7.7.8.1/tcp/1", False),
    ("/ip6/2001:db8:1::1/tcp/1", "/ip6/2001:db8:1:ffff::2/tcp/1", True),
    ("/ip6/2001:db8:1::1/tcp/1", "/ip6/2001:db8:2::1/tcp/1", False),
])  # fmt: skip
def test_a_network_is_what_one_home_or_company_has(one, other, same):
    assert (network_of(one) == network_of(other)) is same


def test_loopback_is_exempt_from_network_limits():
    assert [network_of(maddr) for maddr in ("/ip4/127.0.0.1/tcp/1", "/ip6/::1/tcp/1", "/unix/x", "")] == [None] * 4
    assert may("stranger x", many(MAX_STRANGERS - 1, host="127.0.0.1"), host="127.0.0.1")

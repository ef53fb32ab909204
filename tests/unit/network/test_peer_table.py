"""Peers that others have only named: how often they are dialed, and how many of them one peer may bring."""

import pytest

from swarm.network.discovery.peer_table import HEARSAY_S, NAMES, Hearsay, PeerTable
from swarm.network.wire.records import Status

THERE = ["/ip4/8.8.8.8/tcp/5000"]


class Told:
    """A table with a clock, and living peers."""

    def __init__(self, *alive):
        self.now, self._alive = 1000.0, alive
        self.table = PeerTable("me", lambda: self.now, lambda peer_id: float("-inf"))
        self.wait(0.0)

    def wait(self, seconds):
        self.now += seconds
        for peer_id in self._alive:
            self.table._note(peer_id, Status(run_id="run-0123456789ab", name="n", role="trainer"), seen="9.9.9.9")

    def add_gossip(self, peer_id, maddrs=THERE, *, source="friend", reach=""):
        self.table.add_hearsay(peer_id, maddrs, reach, source=source, seen="9.9.9.9")

    def may_dial(self, peer_id):
        return peer_id in self.table.known() and self.table.may_be_dialed(peer_id)


def test_a_name_counts_for_one_dial_and_again_after_a_minute():
    told = Told("friend")
    told.add_gossip("x")
    assert told.may_dial("x") and told.table._take_hearsay("x") == Hearsay(THERE, "9.9.9.9")
    for seconds in (0.0, HEARSAY_S / 2):
        told.wait(seconds)
        told.add_gossip("x")
        assert not told.may_dial("x") and told.table._take_hearsay("x") is None
    told.wait(HEARSAY_S / 2)
    assert not told.may_dial("x"), "nobody has named it since"
    told.add_gossip("x", source="a stranger")
    assert not told.may_dial("x"), "only living peers of the run say so again"
    told.add_gossip("x")
    assert told.may_dial("x")


def test_one_peer_brings_some_names_a_minute_and_others_bring_theirs():
    told = Told("friend", "other")
    for number in range(NAMES.burst + 10):
        told.add_gossip(f"made up {number}")
    assert len(told.table.known()) == NAMES.burst + 2
    told.add_gossip("x", source="other")
    told.wait(60.0)
    for number in range(100):
        told.add_gossip(f"new {number}")
    assert told.may_dial("x") and len(told.table.known()) == NAMES.burst + 3 + 60 * NAMES.per_s


def test_a_name_without_an_address_waits_for_one():
    told = Told("friend")
    told.add_gossip("x", [])
    told.add_gossip("x")
    told.add_gossip("x", ["/ip4/7.7.7.7/tcp/5000"])
    assert told.table._take_hearsay("x") == Hearsay(THERE, "9.9.9.9")


@pytest.mark.parametrize("speaks", [True, False])
def test_known_or_user_given_peer_is_redialed(speaks):
    told = Told("friend", *["x"] if speaks else [])
    if not speaks:
        told.table.add_contact("x", THERE)
    told.add_gossip("x")
    told.table._take_hearsay("x")
    assert told.may_dial("x")


def test_peer_behind_a_router_is_retried():
    told = Told("friend")
    told.add_gossip("x", reach="punched")
    told.table._take_hearsay("x")
    assert told.may_dial("x") and told.table._take_hearsay("x") is None

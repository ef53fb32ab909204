"""What follows from what others say they see of this peer."""

import asyncio
import itertools

import pytest

from swarm.network.nat.reachability import MAX_ASKED, OUTBOUND, PUBLIC, PUNCHED, UNKNOWN, Sighting, ask, can_dial, judge

PORT = 31337


def seen(port, *, reached=False, host="203.0.113.7"):
    return Sighting(reached, host, port)


@pytest.mark.parametrize(
    ("sightings", "reach"),
    [
        ([], UNKNOWN),
        ([seen(5, reached=True)], PUBLIC),
        ([seen(PORT), seen(5, reached=True), seen(9)], PUBLIC),  # one that gets in is proof; that others do not is none
        ([seen(PORT)], PUNCHED),
        ([seen(PORT), seen(PORT)], PUNCHED),
        ([seen(40_000), seen(40_000)], PUNCHED),  # another port than ours, but the same one for everybody
        ([seen(40_000)], OUTBOUND),  # one witness cannot tell whether it is the same one for everybody
        ([seen(PORT), seen(40_000)], OUTBOUND),
        ([seen(40_001), seen(40_002)], OUTBOUND),
        ([seen(0), seen(0)], OUTBOUND),  # who does not say is no witness
    ],
)
def test_a_situation_follows_from_the_sightings(sightings, reach):
    assert judge(sightings, port=PORT).reach == reach
    for order in itertools.permutations(sightings):
        assert judge(order, port=PORT).reach == reach


def test_outside_probe_overrides_a_local_one():
    neighbor, outside = seen(PORT, reached=True, host="192.168.1.7"), seen(PORT, host="8.8.8.8")
    for sightings in itertools.permutations([neighbor, outside, neighbor]):
        assert judge(sightings, port=PORT).reach == PUNCHED and "8.8.8.8" in judge(sightings, port=PORT).text
    assert judge([neighbor], port=PORT).reach == PUBLIC, "in a swarm of one home it is what matters"


def test_outside_peers_are_asked_first():
    class Endpoint:
        def __init__(self):
            self.asked = []

        def observed_maddr(self, peer_id):
            return {"far": "/ip4/8.8.8.8/tcp/1", "near": "/ip4/192.168.1.7/tcp/1"}.get(peer_id.rstrip("0123456789"))

        async def call(self, peer_id, method, header, *, deadline_s):
            self.asked.append(peer_id)
            return {"reached": True, "from": "9.9.9.9", "port": PORT}, b""

    endpoint = Endpoint()
    peers = ["unlinked", *(f"near{n}" for n in range(MAX_ASKED)), *(f"far{n}" for n in range(MAX_ASKED - 1))]
    assert asyncio.run(ask(endpoint, peers, port=PORT)).reach == PUBLIC
    assert endpoint.asked == ["far0", "far1", "near0"]


def test_peer_without_a_port_is_outbound_only():
    assert judge([seen(PORT, reached=True)], port=None).reach == OUTBOUND


@pytest.mark.parametrize("sightings", [[seen(PORT)], [seen(1), seen(2)], [seen(5, reached=True)]])
def test_the_text_says_where_and_what_it_means(sightings):
    text = judge(sightings, port=PORT).text
    assert "203.0.113.7" in text and len(text) > 30


def test_dialing_is_possible_between_these_reachabilities():
    places = (PUBLIC, PUNCHED, OUTBOUND, UNKNOWN)
    cannot = {(mine, theirs) for mine in places for theirs in places if not can_dial(mine, theirs)}
    assert cannot == {(mine, OUTBOUND) for mine in places} | {(OUTBOUND, PUNCHED)}

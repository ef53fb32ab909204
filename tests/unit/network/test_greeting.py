"""Peers link only if their protocols are equal, and their users learn who must update."""

import pytest

from swarm.errors import PeerRefused
from swarm.events import Bus
from swarm.network.access.membership import NOT_ADMITTED
from swarm.network.transport.greeting import (
    MAX_UNKNOWN_HOSTS,
    PROTOCOL_NUMBER,
    Mismatches,
    other_protocol_in,
    read_greeting,
    write_greeting,
)
from swarm.network.wire.keys import Keypair

ADA = Keypair(bytes(32)).peer_id
HELLO = write_greeting(session="x", now=1.0, ticket="", hints={"depth": 3})


def refusal_of(header):
    with pytest.raises(PeerRefused) as caught:
        read_greeting(header)
    return str(caught.value)


def test_own_greeting_is_understood():
    assert read_greeting(HELLO).hints == {"depth": 3}


@pytest.mark.parametrize("more", [{}, {"formats": [1, 9]}, {"formats": [1, 10]}])
def test_older_peer_is_told_to_update_in_words_that_make_it_exit(more):
    refusal = refusal_of({**HELLO, "v": 1, **more})
    assert refusal.startswith(f"{NOT_ADMITTED}: ") and refusal.endswith("Update swarm; your runs are kept")


def test_newer_peer_learns_this_protocol():
    refusal = refusal_of({**HELLO, "v": PROTOCOL_NUMBER + 1})
    assert f"(protocol {PROTOCOL_NUMBER})" in refusal and "Ask its user to update" in refusal


@pytest.mark.parametrize(
    "change",
    [
        {"v": None},
        {"v": True},
        {"v": 10**400},
        {"session": 7},
        {"session": "x" * 65},
        {"time": "now"},
        {"time": 10**300},
        {"time": -1e13},
        {"time": None},
    ],
    ids=lambda change: str(change)[:20],
)
def test_malformed_greeting_is_refused(change):
    assert refusal_of(HELLO | change) == "a malformed greeting"


@pytest.mark.parametrize(
    ("refusal", "number"),
    [
        ("we speak version 1 of the protocol\n  do:   use the same version of this program", 1),
        ("not admitted: the peer that you dialled has swarm 9.0.0 (protocol 90). Update swarm", 90),
        (f"that peer is not connected here (protocol {PROTOCOL_NUMBER})", None),
        ("not admitted: this run is only for people who were invited", None),
    ],
)
def test_protocol_is_read_from_a_refusal(refusal, number):
    assert other_protocol_in(refusal) == number


def test_friend_is_named_once_until_it_has_updated():
    warnings = []
    mismatches = Mismatches(Bus(warnings.append))
    mismatches.names = {ADA: "Ada\x1b[2J"}
    for _ in range(3):
        mismatches.note(ADA, 1, "/ip4/192.168.1.3/tcp/1")
    (warning,) = warnings
    assert warning.text.startswith(f"Ada?[2J ({ADA[-6:]}) at 192.168.1.3 must update swarm")
    assert other_protocol_in(mismatches.remark(ADA)) == 1
    mismatches.forget(ADA)
    assert warnings[1].is_over and warnings[1].topic == warning.topic and not mismatches.remark(ADA)


def test_user_with_the_older_release_is_told_to_update():
    assert Mismatches().note(ADA, PROTOCOL_NUMBER + 1).startswith("you must update swarm")


def test_unknown_peers_cannot_fill_the_screen():
    warnings = []
    mismatches = Mismatches(Bus(warnings.append))
    for number in range(200):
        mismatches.note(Keypair(bytes([number]) * 32).peer_id, 1, f"/ip4/10.0.0.{number // 10}/tcp/1")
    assert len(warnings) == MAX_UNKNOWN_HOSTS and not any(warning.topic for warning in warnings)

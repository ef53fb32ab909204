"""What mDNS announcements contain, and where they are sent. No test here opens a socket."""

import ipaddress
import sys

import pytest

from swarm.config import PeerConfig
from swarm.network.discovery import mdns
from swarm.network.discovery.mdns import local_hosts, peer_secret, read_properties, run_secret, write_properties
from swarm.network.wire.keys import Keypair, key_of_peer_id
from swarm.peer.options import mdns_choice

ME, OTHER = Keypair(b"\1" * 32).peer_id, Keypair(b"\2" * 32).peer_id
PLACE = ["192.168.1.7"], 4001


def test_an_announcement_is_readable_only_with_the_peer_or_its_run():
    keys = [peer_secret(ME), run_secret("diary-0123456789ab", OTHER)]
    first, second = (write_properties(ME, keys, *PLACE) for _ in range(2))
    assert [read_properties(first, {key: None}, *PLACE) for key in keys] == [ME, ME]
    assert (
        read_properties(first, {peer_secret(OTHER): OTHER, run_secret("diary-0123456789ab", ME): None}, *PLACE) is None
    )
    assert read_properties(first, dict.fromkeys(keys), ["192.168.1.8"], 4001) is None
    assert read_properties({b"a": b"\xff", b"b": None}, dict.fromkeys(keys), *PLACE) is None
    assert not {*first.values()} & {*second.values()} and key_of_peer_id(ME).hex().encode() not in first[b"a"]


def test_secret_of_a_known_peer_announces_no_other_peer():
    sought = {peer_secret(ME): ME}
    assert read_properties(write_properties(ME, [peer_secret(ME)], *PLACE), sought, *PLACE) == ME
    assert read_properties(write_properties(OTHER, [peer_secret(ME)] * 2, *PLACE), sought, *PLACE) is None


@pytest.mark.parametrize(
    "listen, hosts",
    [
        ("/ip4/127.0.0.1/tcp/0", []),
        ("/ip6/::1/tcp/0", []),
        ("/ip4/10.0.0.5/tcp/1", ["10.0.0.5"]),
        ("/ip4/0.0.0.0/tcp/1", ["10.0.0.5", "192.168.1.7"]),
    ],
)
def test_only_local_networks_that_the_peer_listens_on_are_used(monkeypatch, listen, hosts):
    addresses = ["192.168.1.7", "10.0.0.5", "8.8.8.8", "fd00::2"]
    monkeypatch.setattr(mdns, "usable_addresses", lambda: list(map(ipaddress.ip_address, addresses)))
    assert local_hosts([listen]) == hosts


@pytest.mark.parametrize(
    "given, is_terminal, is_service, markers, chosen",
    [
        ("auto", True, False, (), "on"),
        ("auto", False, True, (), "on"),
        ("auto", False, False, (), "off"),
        ("auto", True, True, ("/",), "off"),
        ("on", False, False, ("/",), "on"),
        ("off", True, True, (), "off"),
    ],
)
def test_auto_is_on_only_on_a_personal_computer(monkeypatch, given, is_terminal, is_service, markers, chosen):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    monkeypatch.setattr(mdns_choice, "_CONTAINER_MARKERS", markers)
    assert mdns_choice.with_mdns_choice(PeerConfig(mdns=given), is_service=is_service).mdns == chosen

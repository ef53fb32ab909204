"""Which addresses that others name are dialed. Nothing is dialed here."""

import asyncio
import ipaddress
import socket

import pytest

from swarm.network.transport.dial_guard import allowed_maddrs, choose_maddrs, look_up, own_addresses

OWN = [ipaddress.ip_address(host) for host in ("127.0.0.1", "192.168.1.5", "172.18.0.1", "fd00:1:2::5")]


def at(host, port=5000):
    return f"/ip{6 if ':' in host else 4}/{host}/tcp/{port}"


@pytest.mark.parametrize(("host", "seen", "allowed"), [
    ("8.8.8.8", "9.9.9.9", True), ("8.8.8.8", None, True), ("8.8.8.8", "192.168.1.7", True),
    ("10.0.0.7", "9.9.9.9", False), ("10.0.0.7", None, False), ("10.0.0.7", "192.168.1.7", True),
    ("127.0.0.1", "9.9.9.9", False), ("127.0.0.1", "192.168.1.7", False), ("127.0.0.1", "127.0.0.1", True),
    ("169.254.169.254", "9.9.9.9", False), ("169.254.169.254", "192.168.1.7", False),
    ("192.168.1.7", "9.9.9.9", True), ("192.168.1.5", "9.9.9.9", True), ("fd00:1:2::7", None, True),
    ("fd00:9::7", None, False), ("224.0.0.1", "127.0.0.1", False), ("0.0.0.0", "127.0.0.1", False),
    ("::ffff:127.0.0.1", "192.168.1.7", False), ("nonsense", "127.0.0.1", False),
])  # fmt: skip
def test_an_address_reaches_as_far_as_its_source_or_is_in_this_machine_s_network(host, seen, allowed):
    assert allowed_maddrs([at(host)], seen=seen, own=OWN) == ([at(host)] if allowed else [])


def test_system_services_in_the_local_network_are_left_alone():
    assert allowed_maddrs([at("192.168.1.1", 80)], seen="9.9.9.9", own=OWN) == []
    assert allowed_maddrs(["", "/unix/x", "/dns4/a.example/tcp/5000", "x"], seen="127.0.0.1", own=OWN) == []


def test_of_many_addresses_the_public_and_the_nearest_one_are_taken():
    """Bridges of containers have the same addresses on many machines."""
    public, near, bridge, far = at("8.8.8.8"), at("192.168.1.7"), at("172.18.0.1"), at("10.3.3.3")
    for maddrs, chosen in (
        ([bridge, far, near, public], [public, near]),
        ([far, bridge, near], [near, bridge]),
        ([public, at("8.8.4.4")], [public, at("8.8.4.4")]),
        ([at("127.0.0.1")], []),
        ([], []),
    ):
        assert choose_maddrs(maddrs, seen="9.9.9.9", own=OWN) == chosen


def test_a_name_is_looked_up_before_it_is_judged(monkeypatch):
    """Else it could stand for a machine in the local network."""

    async def test():
        async def look(host, port, **_):
            if host != "a.example":
                raise socket.gaierror("no such name")
            return [(0, 0, 0, "", ("10.0.0.1", 0)), (0, 0, 0, "", ("2001:db8::1", 0))]

        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look)
        found = await look_up(["/dns4/a.example/tcp/5000/p2p/X", "/dns/b.example/tcp/1", at("8.8.8.8"), "x"])
        assert found == ["/ip4/10.0.0.1/tcp/5000/p2p/X", "/ip6/2001:db8::1/tcp/5000/p2p/X", at("8.8.8.8"), "x"]

    asyncio.run(test())


def test_own_addresses_include_loopback():
    assert ipaddress.ip_address("127.0.0.1") in own_addresses()

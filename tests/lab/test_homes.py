"""Homes as they are: friends join with the line that they are sent, and find each other again by themselves."""

import os
import sys
import time
from pathlib import Path

import psutil
import pytest

from tests.lab import lab_support
from tests.lab.homes import IPV4, IPV6, Homes

SLEEP_S = float(os.environ.get("LAB_SLEEP_S", 12))
pytestmark = [*lab_support.needs_a_lab, pytest.mark.timeout(300 + SLEEP_S)]


@pytest.fixture
def homes(folder):
    with Homes(folder) as made:
        yield made


@pytest.mark.nightly
def test_a_home_with_docker_and_a_vpn(homes):
    homes.connect(IPV4)
    homes.hide_home()
    homes.cable("home", "br-1a2b3c", "home", "veth0")
    homes.do("home", "ip addr add 172.18.0.1/16 dev br-1a2b3c")
    homes.cable("home", "tailscale0", "friend", "tailscale0")
    for number, host in enumerate(["home", "friend"], start=1):
        homes.do(host, f"ip addr add 100.100.0.{number}/24 dev tailscale0")
    first = homes.begin("home")
    assert [word.split("/")[2] for word in first.last("ready", "join").split()[4:]] == ["192.168.1.23", "100.100.0.1"]
    homes.join("friend", first)
    homes.together()


@pytest.mark.nightly
def test_a_home_with_ipv6_only(homes):
    homes.connect(IPV6)
    homes.join("friend", homes.begin("home"))
    homes.together()


def test_a_laptop_behind_carrier_nat_has_no_network_at_first_and_sleeps_later(homes):
    homes.do("friend", f"ip addr add {IPV4[3]} dev eth0")
    laptop = homes.join("home", homes.begin("friend"))
    homes.until(lambda: "for a network" in laptop.last("activity", "text", ""), "a word of the network")
    homes.connect(IPV4)
    homes.hide_home()
    homes.together()
    processes = [own := psutil.Process(laptop.process.pid), *own.children(recursive=True)]
    for process in processes:
        process.suspend()
    try:
        homes.do("router", "iptables -A FORWARD -j DROP")
        time.sleep(SLEEP_S)
        homes.do("router", "iptables -F FORWARD")
    finally:
        for process in processes:
            process.resume()
    homes.pump()
    homes.together()


@pytest.mark.nightly
def test_the_provider_changes_the_address(homes):
    homes.connect(IPV4)
    homes.hide_home()
    homes.join("home", homes.begin("friend"))
    homes.together()
    homes.do("router", f"ip addr del {IPV4[2]} dev wan")
    homes.do("router", "ip addr add 11.0.0.77/24 dev wan")
    homes.together()


@pytest.mark.nightly
def test_a_new_address_of_the_machine_gives_a_new_line(homes):
    homes.connect(IPV6)
    first = homes.begin("home")
    homes.join("friend", first)
    homes.together()
    homes.do("home", f"ip addr del {IPV6[0]} dev eth0")
    homes.connect(("2a02:8071:10::77/64", *IPV6[1:]))
    homes.together()
    homes.until(lambda: "::77/" in first.last("address", "join", ""), "a new line")


def test_the_router_opens_the_port_and_closes_it_at_the_end(homes):
    homes.connect(IPV4)
    homes.hide_home()
    router = [sys.executable, str(Path(__file__).with_name("upnp_router.py")), "192.168.1.1", "11.0.0.1"]
    with lab_support.running([*homes.at("router"), *router]):
        first = homes.begin("home", "--open-port")
        assert "/11.0.0.1/" in first.last("ready", "join") and not first.last("ready", "note")
        homes.join("friend", first)
        homes.together()
        homes.finish()
    assert "DNAT" not in homes.do("router", "iptables -t nat -S")

"""The addresses of this machine that other machines can use."""

import contextlib
import ipaddress
import re
import socket
from collections.abc import Iterator, Sequence

import psutil

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

_FOR_GUESTS = re.compile(
    r"docker|br-[0-9a-f]{6}|virbr|vmnet|vboxnet|lx[cd]br|incusbr|podman|cni|flannel|bridge1\d\d"
    r"|vEthernet \((WSL|Default Switch|DockerNAT|nat\))|VMware Network Adapter|VirtualBox Host-Only"
)
"""The interfaces that lead only to containers and virtual machines of this machine"""
_HOME_INTERFACES = ("en", "eth", "wl", "Ethernet", "Wi-Fi", "WiFi", "WLAN")


def interface_addresses() -> Iterator[tuple[str, IpAddress]]:
    """(interface name, address) for every IP address of this machine."""
    for name, addresses in psutil.net_if_addrs().items():
        for one in addresses:
            if one.family in (socket.AF_INET, socket.AF_INET6):
                yield name, ipaddress.ip_address(one.address.partition("%")[0])


def usable_addresses() -> list[IpAddress]:
    """Addresses of wired and Wi-Fi interfaces first, then of VPNs. Empty if the machine is offline."""
    down: set[str] = set()
    with contextlib.suppress(OSError):
        down = {name for name, state in psutil.net_if_stats().items() if not state.isup}
    found = sorted(interface_addresses(), key=lambda one: (one[1].version, not one[0].startswith(_HOME_INTERFACES)))
    found = [(name, ip) for name, ip in found if name != "lo" or ip.is_global]  # WSL2 has its DNS address there
    return [
        ip for name, ip in found if not (name in down or _FOR_GUESTS.match(name) or ip.is_loopback or ip.is_link_local)
    ]


def with_usable_addresses(maddrs: Sequence[str], listen: Sequence[str]) -> list[str]:
    """The addresses of a peer that listens on all interfaces. `maddrs` are those that libp2p names: with Docker's, and
    without a VPN's if there is a default route."""
    usable = usable_addresses()
    own = {str(ip) for _, ip in interface_addresses()}
    found = list[str]()
    others = list(maddrs)
    for version, everywhere in ((4, "/ip4/0.0.0.0/tcp/"), (6, "/ip6/::/tcp/")):
        local = [one for one in maddrs if one.startswith(f"/ip{version}/") and one.split("/")[2] in own]
        if local and any(one.startswith(everywhere) for one in listen):
            endings = dict.fromkeys(one.split("/", 3)[3] for one in local)
            found += [f"/ip{version}/{ip}/{ending}" for ip in usable if ip.version == version for ending in endings]
            others = [one for one in others if one not in local or one.startswith("/ip4/127.")]
    return found + others or list(maddrs)


def listen_choices(last_port: int | None) -> Iterator[list[str]]:
    """Listen addresses to try, best first: IPv4 and IPv6 on one port, which is the last start's if it is free."""
    for port in dict.fromkeys([last_port or 0, 0]):
        with contextlib.suppress(OSError, ValueError):  # the port is taken, or the system has no IPv6
            with socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True) as probe:
                both = probe.getsockname()[1]
            yield [f"/ip4/0.0.0.0/tcp/{both}", f"/ip6/::/tcp/{both}"]
        yield [f"/ip4/0.0.0.0/tcp/{port}"]

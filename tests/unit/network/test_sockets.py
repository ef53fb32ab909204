"""What differs on Windows: socket pairs through loopback, and the names of interfaces."""

import ipaddress
import socket

from swarm.network.wire import interfaces
from swarm.network.wire.sockets import nodelay_socket_pair


def test_a_pair_through_loopback_does_not_delay_small_writes(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        monkeypatch.setattr(socket, "socketpair", lambda: (listener.accept()[0], client))
        for end in nodelay_socket_pair():
            with end:
                assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


def test_windows_offers_its_home_network_first_and_none_of_virtual_machines(monkeypatch):
    own = {
        "Tailscale": "100.100.1.2",
        "vEthernet (WSL (Hyper-V firewall))": "172.22.0.1",
        "vEthernet (Default Switch)": "172.29.0.1",
        "VMware Network Adapter VMnet8": "192.168.80.1",
        "VirtualBox Host-Only Network": "192.168.56.1",
        "Local Area Connection* 1": "169.254.3.4",
        "Wi-Fi": "192.168.1.23",
        "vEthernet (External)": "10.0.0.7",
        "Loopback Pseudo-Interface 1": "127.0.0.1",
    }
    monkeypatch.setattr(interfaces, "interface_addresses", lambda: [(n, ipaddress.ip_address(own[n])) for n in own])
    monkeypatch.setattr("psutil.net_if_stats", dict)
    assert list(map(str, interfaces.usable_addresses())) == ["192.168.1.23", "100.100.1.2", "10.0.0.7"]

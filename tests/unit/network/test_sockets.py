"""What differs on Windows: socket pairs through loopback, and the names of interfaces."""

import ipaddress
import socket

import pytest

from swarm.network.wire import interfaces
from swarm.network.wire.sockets import private_socket_pair


@pytest.mark.parametrize("has_intruder", [False, True])
def test_a_pair_through_loopback_is_used_only_if_both_ends_are_ours(monkeypatch, has_intruder):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        clients = [socket.create_connection(listener.getsockname()) for _ in range(1 + has_intruder)]
        pair = listener.accept()[0], clients[-1]
        monkeypatch.setattr(socket, "socketpair", lambda: pair)
        if has_intruder:
            with pytest.raises(ConnectionError, match="another program"):
                private_socket_pair()
        else:
            assert private_socket_pair() == pair
        assert [end.fileno() == -1 for end in pair] == [has_intruder, has_intruder]
    for one in (*pair, *clients):
        one.close()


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

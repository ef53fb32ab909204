"""The line for a friend: what is in it, and that it can be read after a chat program has had it."""

import ipaddress
import shlex

import pytest

from swarm.cli import monitor
from swarm.errors import ConfigError
from swarm.host.libraries import installation
from swarm.network.nat import first_contact
from swarm.network.wire import interfaces
from swarm.network.wire.maddr import join_command, who_can_join
from swarm.peer.options.peer_options import EXAMPLE_PEER, parse_peer_config

A, B = (f"/{host}/tcp/31337{EXAMPLE_PEER}" for host in ("ip4/203.0.113.7", "ip6/2001:db8::5"))


@pytest.mark.parametrize(
    "line",
    [
        f"—initial-peers {A} {B}",
        f"–initial-peers “{A}” ‘{B}’",
        f"--initial-peers ‹{A}› «{B}».",
        f"--initial-peers '{A} {B}'",
        f"--initial-peers “{A} {B}”",
        f"--initial-peers '{A[:70]}\r\n  {A[70:]}' {B}",
        f"--initial-peers {A[:16]} {A[16:]}, {B}",
        f"--initial-peers\u00a0{A}\u00a0{B}\u200b",
    ],
)
def test_pasted_command_is_read(line):
    assert parse_peer_config(shlex.split(line), {}).initial_peers == [A, B]
    assert monitor.make_parser().parse_args(shlex.split(line)).initial_peers == [A, B]


def test_advice_on_extras_suits_an_environment_without_pip(monkeypatch, tmp_path):
    monkeypatch.setattr("sys.prefix", str(tmp_path))
    monkeypatch.setattr("sys.path", [])
    assert installation.install_command("extra").startswith("uv pip install --python ")
    (tmp_path / "pipx_metadata.json").touch()
    assert installation.install_command("extra") == f"pipx inject {tmp_path.name} extra"


def test_truncated_command_is_reported():
    with pytest.raises(ConfigError, match="49 characters instead of 52"):
        parse_peer_config(["--initial-peers", A[:-3]], {})
    assert parse_peer_config(["--initial-peers", A, "—ticket", "“ab\ncd”"], {}).ticket == "abcd"


@pytest.mark.parametrize(
    ("remote", "begins"),
    [
        (
            "https://a:key@git.example/ada/swarm.git\n",
            "git clone https://git.example/ada/swarm.git my-swarm; my-swarm/",
        ),
        ("git@git.example:ada/swarm", "git clone https://git.example/ada/swarm my-swarm; my-swarm/"),
        ("/home/ada/swarm", ""),
        ("https://git.example/a;reboot", ""),
        ("", ""),
    ],
)
def test_join_command_includes_its_installation(monkeypatch, remote, begins):
    monkeypatch.setattr(installation, "_origin", lambda: remote)
    line = installation.install_and_join(join_command([A], ticket="abc"))
    assert line == f"{begins}scripts/install join --initial-peers {A} --ticket abc"


@pytest.mark.parametrize(
    ("more", "note"),
    [
        ({}, "only on this machine"),
        ({"wl9": "192.168.1.23"}, "--open-port"),
        ({"tailscale9": "100.100.1.2", "wl9": "192.168.1.23"}, "own network or VPN"),
        ({"en9": "2a02:8071:10::5", "wl9": "192.168.1.23"}, "needs IPv6"),
    ],
)
def test_the_line_has_each_network_but_none_of_containers(monkeypatch, more, note):
    own = {"lo": "127.0.0.1", "lo6": "::1", "docker0": "172.17.0.1", "br-1a2b3c": "172.18.0.1", **more}
    for module in (interfaces, first_contact):
        monkeypatch.setattr(module, "interface_addresses", lambda: [(n, ipaddress.ip_address(own[n])) for n in own])
    named = [f"/{host}/tcp/9{EXAMPLE_PEER}" for host in ("ip4/172.18.0.1", "ip4/127.0.0.1", "ip6/::1")]
    maddrs = interfaces.with_usable_addresses(named, ["/ip4/0.0.0.0/tcp/9", "/ip6/::/tcp/9"])
    assert {word.split("/")[2] for word in join_command(maddrs).split()[4:]} == ({*more.values()} or {"127.0.0.1"})
    assert note in who_can_join(maddrs)
    assert first_contact.lacks_network([A]) == (not more) and not first_contact.lacks_network(named)


@pytest.mark.parametrize(
    ("mode", "more", "note"),
    [
        ("nat", {}, "mirrored networking"),
        ("mirrored", {}, "--open-port"),
        ("nat", {"tailscale9": "100.100.1.2"}, "own network or VPN"),
    ],
)
def test_a_line_from_wsl2_says_who_can_use_it(tmp_path, monkeypatch, mode, more, note):
    (tmp_path / "wslinfo").write_text(f"#!/bin/sh\necho {mode}\n")
    (tmp_path / "wslinfo").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("swarm.host.hardware.sensors.WSL_FOLDER", str(tmp_path))
    own = [("lo", "127.0.0.1"), ("lo", "10.255.255.254"), ("eth0", "172.22.1.2"), *more.items()]
    for module in ("interfaces", "maddr"):
        found = [(name, ipaddress.ip_address(ip)) for name, ip in own]
        monkeypatch.setattr(f"swarm.network.wire.{module}.interface_addresses", found.copy)
    monkeypatch.setattr("psutil.net_if_stats", dict)
    maddrs = interfaces.with_usable_addresses([f"/ip4/10.255.255.254/tcp/9{EXAMPLE_PEER}"], ["/ip4/0.0.0.0/tcp/9"])
    assert {maddr.split("/")[2] for maddr in maddrs} == {"172.22.1.2", *more.values()} and note in who_can_join(maddrs)

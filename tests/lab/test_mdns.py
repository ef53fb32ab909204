"""Peers in one network find each other by multicast DNS, which here never leaves its network namespaces."""

import sys
import time

import pytest

from swarm.cli import invite
from tests.lab import lab_support
from tests.lab.homes import Homes
from tests.swarm.support import write_run

pytestmark = lab_support.needs_a_lab
RECORD = """
import socket, sys
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
s.bind(("", 5353))
group = socket.inet_aton("224.0.0.251") + socket.inet_aton(sys.argv[1])
s.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
print("ready", flush=True)
with open(sys.argv[2], "wb", buffering=0) as file:
    while True: file.write(s.recv(9000))
"""


@pytest.fixture
def homes(folder):
    """The router is a switch here, so both hosts are in one network."""
    with Homes(folder) as made:
        for command in ("add br0 type bridge", "set lan master br0", "set wan master br0", "set br0 up"):
            made.do("router", f"ip link {command}")
        made.do("router", "ip addr add 192.168.1.1/24 dev br0")
        made.do("router", "sysctl -q net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.br0.rp_filter=0")
        for host in ("home", "friend"):
            made.do(host, "sysctl -q net.ipv6.conf.all.disable_ipv6=1")
        yield made


def test_peers_meet_after_both_have_changed_address_and_port(homes, folder, capsys):
    def move(network):
        for host, number in (("home", 20), ("friend", 30)):
            homes.do(host, "ip addr flush dev eth0")
            homes.do(host, f"ip addr add {network}.{number}/24 dev eth0")

    def start(host, port, *arguments):
        homes._host = host
        listen = ["--listen", "unused", "--listen", f"/ip4/0.0.0.0/tcp/{port}"]  # Homes drops the first
        return homes.start_peer(*listen, "--mdns", "on", *arguments, number=("home", "friend").index(host))

    def meet(what, *peers):
        began = time.monotonic()
        for one in peers:
            one.newest.pop("round", None)
        homes.until(lambda: all(one.last("round", "contributors") == 2 for one in peers), what)
        with capsys.disabled():
            print(f"{what}: a round of both after {time.monotonic() - began:.1f} s", flush=True)

    move("192.168.1")
    with lab_support.running([*homes.at("router"), sys.executable, "-c", RECORD, "192.168.1.1", str(folder / "heard")]):
        file = write_run(folder, name="secret-diary", access={"join": "invite"}, share_text=True)
        owner = start("home", 4001, "--new-swarm", "--run", str(file), "--name", "grace")
        homes.until(lambda: "ready" in owner.newest, "the owner")
        assert invite.main(["--home", str(owner.home)]) == 0
        line = capsys.readouterr().out.replace("192.168.1.20/tcp/4001", "192.168.1.99/tcp/4000").split()[2:]
        friend = start("friend", 4002, *line)
        meet("with an outdated invitation", owner, friend)
    heard = (folder / "heard").read_bytes()
    secrets = [*owner.last("ready", "run_id").split("-"), "grace", owner.last("ready", "peer_id"), line[-1][:40]]
    assert b"_swarm-train" in heard and not [secret for secret in secrets if secret.encode() in heard]

    homes.finish()
    move("10.9.8")
    owner, friend = start("home", 5001), start("friend", 5002)
    meet("restarted with new addresses and ports", owner, friend)

    move("172.20.0")
    moved_at = time.monotonic()
    homes.until(lambda: time.monotonic() > moved_at + 3, "the end of rounds that were under way")
    meet("3 s after new addresses while running", owner, friend)

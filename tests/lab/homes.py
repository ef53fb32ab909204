"""A home, its router and a friend, as network namespaces that lead nowhere else. Peers there get no flag for addresses.

home eth0 --- lan router wan --- eth0 friend
"""

import ctypes
import functools
import os
import subprocess
import time

from simulators.forked import Forked
from swarm.cli.support.local_swarm import ALL_FILES
from tests.cheap_peers import cheap_peer
from tests.swarm.support import PatientSwarm, write_run

HOSTS = ("home", "router", "friend")
IPV4 = ("192.168.1.23/24", "192.168.1.1/24", "11.0.0.1/24", "11.0.0.2/24")
IPV6 = ("2a02:8071:10::5/64", "2a02:8071:10::1/64", "2a02:8071:20::1/64", "2a02:8071:20::2/64")


def enter(namespace):
    os.setsid()
    with open(f"/run/netns/{namespace}") as file:
        assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0


class Homes(PatientSwarm):
    def __enter__(self):
        self.names = {host: f"homes{os.getpid()}-{host}" for host in HOSTS}
        for host, name in self.names.items():
            subprocess.run(["ip", "netns", "add", name], check=True)
            self.do(host, "ip link set lo up")
        self.cable("home", "eth0", "router", "lan")
        self.cable("friend", "eth0", "router", "wan")
        self.do("router", "sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")
        return self

    def __exit__(self, *error):
        super().__exit__(*error)
        for name in self.names.values():
            subprocess.run(["ip", "netns", "del", name], check=True)

    def at(self, host):
        return ["ip", "netns", "exec", self.names[host]]

    def do(self, host, command):
        return subprocess.run([*self.at(host), *command.split()], check=True, stdout=subprocess.PIPE, text=True).stdout

    def cable(self, host, interface, other, its):
        self.do(host, f"ip link add {interface} type veth peer name {its} netns {self.names[other]}")
        self.do(host, f"ip link set {interface} up")
        self.do(other, f"ip link set {its} up")

    def connect(self, addresses):
        places = [("home", "eth0"), ("router", "lan"), ("router", "wan"), ("friend", "eth0")]
        for (host, interface), address in zip(places, addresses, strict=True):
            self.do(host, f"ip addr replace {address} dev {interface} {'nodad' if ':' in address else ''}")
        for host, gateway in [("home", addresses[1]), ("friend", addresses[2])]:
            self.do(host, f"ip route replace default via {gateway.partition('/')[0]}")

    def hide_home(self):
        """Behind a NAT that lets nothing in, and changes ports as a carrier's does."""
        self.do("router", "iptables -t nat -A POSTROUTING -o wan -j MASQUERADE --random")
        self.do("friend", "ip route del default")

    def begin(self, host, *flags):
        self._host = host
        first = self.start_peer("--new-swarm", "--run", str(write_run(self.home)), *flags)
        self.until(lambda: "ready" in first.newest, "its line")
        return first

    def join(self, host, other):
        """With the line that `other` has shown."""
        self._host = host
        return self.start_peer(*other.last("ready", "join").split()[3:], *ALL_FILES)

    def together(self):
        """Wait for three more rounds of both peers."""
        began, rounds = time.monotonic(), set()

        def count():
            if all(one.last("round", "contributors") == 2 for one in self.peers):
                rounds.add(min(one.last("round", "version") for one in self.peers))
            return len(rounds) > 3

        self.until(count, "rounds of both")
        print(f"together after {time.monotonic() - began:.0f} s")

    def until(self, condition, what):
        self.wait_for(condition, timeout_s=120, what=what)

    def _launch(self, arguments):
        at = arguments.index("--listen")
        return Forked(
            cheap_peer, arguments[:at] + arguments[at + 2 :], enter=functools.partial(enter, self.names[self._host])
        )

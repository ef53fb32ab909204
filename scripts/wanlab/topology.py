"""What a lab looks like: its hosts, their access links, and the paths between them.

A topology is a YAML file (README.md has the format). swarm/plan/topology.py reads its rates and latencies, as
`swarm plan` does; here is what only the lab needs: queues, jitter, loss, NAT, addresses and sysctls.
"""

import ipaddress
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from swarm.errors import ConfigError
from swarm.plan.topology import (
    LINE_SETTINGS,
    PAIR_SETTINGS,
    Line,
    PairOverride,
    Settings,
    parse_hosts,
    parse_latency,
    parse_link_rate,
    parse_pairs,
    read_topology_file,
)
from swarm.units import parse_quantity

NATS = ("", "cone", "symmetric")
RESERVED = ("forwarder", "localhost")
FORMAT = "scripts/wanlab/README.md has the format"
SYSCTLS = {
    "net.ipv6.conf.all.disable_ipv6": "1",  # its packets would go nowhere, and its timers make noise
    "net.ipv6.conf.default.disable_ipv6": "1",
    "net.ipv4.tcp_congestion_control": "cubic",  # what home machines have, whatever this one has
}


@dataclass(frozen=True)
class Host(Line):
    """One machine and its access link. Jitter and loss: one way, from the host to the core."""

    queue_s: float = 0.1
    jitter_s: float = 0.0
    loss: float = 0.0
    nat: str = ""
    forward: tuple[int, ...] = ()
    """ports that its router passes on to it, tcp and udp"""


@dataclass(frozen=True)
class Pair(PairOverride):
    """None: what follows from the access links of both hosts."""

    jitter_s: float | None = None
    loss: float | None = None


def _loss(value: Any) -> float:
    loss = parse_quantity(value, {"%": 1e-2}, example="0.1%")
    if loss > 1:
        raise ValueError(f"{value!r} is more than everything: write a loss from 0 to 100%")
    return loss


def _nat(value: Any) -> str:
    if value not in NATS:
        raise ValueError(f"there is no NAT called {value!r}: write cone or symmetric, or leave it out")
    return str(value)


def _ports(value: Any) -> tuple[int, ...]:
    ports = value if isinstance(value, list) else [value]
    if not all(type(port) is int and 1 <= port <= 65535 for port in ports):
        raise ValueError(f"{value!r} are not ports: write a list such as [4001]")
    return tuple(ports)


HOST_SETTINGS: Settings = {
    **LINE_SETTINGS, "queue": ("queue_s", parse_latency), "jitter": ("jitter_s", parse_latency),
    "loss": ("loss", _loss), "nat": ("nat", _nat), "forward": ("forward", _ports),
}  # fmt: skip
PATH_SETTINGS: Settings = {**PAIR_SETTINGS, "jitter": ("jitter_s", parse_latency), "loss": ("loss", _loss)}


@dataclass(frozen=True)
class Topology:
    hosts: tuple[Host, ...]
    pairs: tuple[Pair, ...] = ()
    network: str = "10.77.0.0/16"
    seed: int = 1
    """of loss and jitter"""
    sysctls: Mapping[str, str] = field(default_factory=lambda: dict(SYSCTLS))

    @property
    def names(self) -> list[str]:
        return [host.name for host in self.hosts]

    def host(self, name: str) -> Host:
        for host in self.hosts:
            if host.name == name:
                return host
        raise ConfigError(f"there is no host {name!r} in this lab", do=f"name one of: {', '.join(self.names)}")

    def pair(self, a: str, b: str) -> Pair:
        self.host(a), self.host(b)
        if a == b:
            raise ConfigError(f"a path leads from one host to another, not from {a!r} to itself")
        return next((pair for pair in self.pairs if set(pair.between) == {a, b}), Pair((a, b)))

    def public_ip(self, name: str) -> str:
        return str(ipaddress.IPv4Network(self.network)[1 + self.hosts.index(self.host(name))])

    def up_bits_per_s(self, name: str) -> float:
        return self.host(name).up_bits_per_s

    def down_bits_per_s(self, name: str) -> float:
        return self.host(name).down_bits_per_s

    def latency_s(self, a: str, b: str) -> float:
        """One way."""
        special = self.pair(a, b).latency_s
        return self.host(a).latency_s + self.host(b).latency_s if special is None else special

    def jitter_s(self, a: str, b: str) -> float:
        special = self.pair(a, b).jitter_s
        return self.host(a).jitter_s + self.host(b).jitter_s if special is None else special

    def loss(self, a: str, b: str) -> float:
        special = self.pair(a, b).loss
        return 1 - (1 - self.host(a).loss) * (1 - self.host(b).loss) if special is None else special

    def with_link(self, name: str, **changes: Any) -> Topology:
        changed = replace(self.host(name), **changes)
        return replace(self, hosts=tuple(changed if host.name == name else host for host in self.hosts))

    def with_path(self, a: str, b: str, **changes: Any) -> Topology:
        pair = self.pair(a, b)
        return replace(self, pairs=(*(p for p in self.pairs if p != pair), replace(pair, **changes)))


def load(name_or_path: str | Path) -> Topology:
    """A topology that comes with the program, by its name, or a file."""
    path, document = read_topology_file(str(name_or_path))
    try:
        return parse(document)
    except ConfigError as error:
        error.what = f"{path}: {error.what}"
        raise


def parse(document: Any) -> Topology:
    """The content of a topology file."""
    try:
        hosts = tuple(Host(_host_name(name), **fields) for name, fields in parse_hosts(document, HOST_SETTINGS).items())
        pairs = parse_pairs(document, [host.name for host in hosts], PATH_SETTINGS)
    except ValueError as error:
        raise ConfigError(str(error), do=FORMAT) from None
    seed = document.get("seed", 1)
    if type(seed) is not int or not 0 <= seed < 2**31:
        raise ConfigError(f"seed: {seed!r} is not a whole number from 0 to {2**31 - 1}")
    return Topology(
        hosts,
        tuple(Pair(between, **fields) for between, fields in pairs.items()),
        _network(document.get("network", "10.77.0.0/16"), len(hosts)),
        seed,
        {**SYSCTLS, **_sysctls(document.get("sysctls"))},
    )


def from_json(document: dict[str, Any]) -> Topology:
    """What dataclasses.asdict made of a topology."""
    hosts = tuple(Host(**{**host, "forward": tuple(host["forward"])}) for host in document["hosts"])
    pairs = tuple(Pair(**{**pair, "between": tuple(pair["between"])}) for pair in document["pairs"])
    return Topology(**{**document, "hosts": hosts, "pairs": pairs})


def parse_rate(value: Any) -> float:
    """ "100mbit" -> 1e8 bits a second; 0 is unlimited."""
    return _checked(parse_link_rate, value)


def parse_time(value: Any) -> float:
    """ "20ms" -> 0.02 seconds."""
    return _checked(parse_latency, value)


def parse_loss(value: Any) -> float:
    """ "0.1%" -> 0.001"""
    return _checked(_loss, value)


def _checked(parser: Callable[[Any], float], value: Any) -> float:
    try:
        return parser(value)
    except ValueError as error:
        raise ConfigError(str(error), do=FORMAT) from None


def _host_name(name: Any) -> str:
    if not isinstance(name, str) or not re.fullmatch(r"[a-z][a-z0-9-]{0,23}", name) or name in RESERVED:
        do = f"take 1 to 24 lower-case letters, digits and -, a letter first; {' and '.join(RESERVED)} are taken"
        raise ConfigError(f"{name!r} cannot be a host's name", do=do)  # YAML reads y and n as truth values, too
    return name


def _network(value: Any, num_hosts: int) -> str:
    try:
        network = ipaddress.IPv4Network(value)
    except ValueError as error:
        raise ConfigError(f"network: {value!r} is not one", why=str(error), do="write 10.77.0.0/16, say") from None
    if network.num_addresses - 2 < num_hosts:
        raise ConfigError(f"network: {value} has no room for {num_hosts} hosts", do="take a larger one")
    if network.overlaps(ipaddress.IPv4Network("192.168.0.0/16")):
        raise ConfigError(f"network: {value} overlaps 192.168.0.0/16", why="the homes behind NAT are there")
    return str(network)


def _sysctls(value: Any) -> dict[str, str]:
    if not isinstance(value or {}, dict):
        raise ConfigError("sysctls: it is not a table", do="write `net.ipv4.tcp_rmem: 4096 131072 6291456`, say")
    for key in value or {}:
        if not re.fullmatch(r"net(\.[a-z0-9_-]+)+", str(key)):
            raise ConfigError(f"sysctls: {key!r} is not below net.", why="no other belongs to a namespace of its own")
    return {str(key): str(setting) for key, setting in (value or {}).items()}

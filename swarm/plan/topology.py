"""Internet connections (lines) of machines, given by their rates ("20 up, 100 down, 30 ms") or from a topology file.

A line connects a machine to the core of the network; the latency between two machines is the sum of both lines'. A
topology file may override that for a pair (the format: scripts/wanlab/README.md). The WAN lab reads the same files with
the same functions, and adds what only it needs: queues, jitter, loss, NAT, addresses. A plan ignores those settings.
"""

import math
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from swarm.errors import ConfigError
from swarm.host.presets import preset_path
from swarm.units import RATE_UNITS, TIME_UNITS, parse_quantity

MAX_LINES = 64
"""The limit on the hosts of a lab and on the members of a round"""
DEFAULT_LATENCY_S = 0.01
"""One-way latency of a host that specifies none"""
TOPOLOGY_KEYS = {"network", "seed", "defaults", "hosts", "pairs", "sysctls"}
LINE_EXAMPLE = "20/100/30ms: Mbit/s up, Mbit/s down, round-trip time to another peer"


@dataclass(frozen=True)
class Line:
    """The internet connection of one machine. A rate of 0 is unlimited."""

    name: str
    up_bits_per_s: float = 0.0
    down_bits_per_s: float = 0.0
    latency_s: float = DEFAULT_LATENCY_S
    """One-way latency to the core"""


@dataclass(frozen=True)
class PairOverride:
    """Overrides the path between two machines, in both directions."""

    between: tuple[str, str]
    latency_s: float | None = None
    """The one-way latency. With None, it is the sum of both lines' latencies"""
    bits_per_s: float = 0.0
    """The rate limit of the path. With 0, only the lines limit it"""


def parse_link_rate(value: Any) -> float:
    """Parse a link's rate. "100mbit" -> 1e8 bits a second; 0 is unlimited. Raises ValueError."""
    return parse_quantity(value, RATE_UNITS, example="100mbit")


def parse_latency(value: Any) -> float:
    """Parse a latency. "20ms" -> 0.02 seconds. Raises ValueError."""
    seconds = parse_quantity(value, TIME_UNITS, example="20ms")
    if not math.isfinite(seconds) or seconds > 60:
        raise ValueError(f"{value} is too long for a latency: the limit is a minute")
    return seconds


Settings = Mapping[str, "tuple[str, Callable[[Any], Any]] | None"]
"""Key in a topology file -> (field of the dataclass, parser); None: the key is allowed, and ignored."""
LINE_SETTINGS: Settings = {
    "up": ("up_bits_per_s", parse_link_rate), "down": ("down_bits_per_s", parse_link_rate),
    "latency": ("latency_s", parse_latency), **dict.fromkeys(("queue", "jitter", "loss", "nat", "forward")),
}  # fmt: skip
PAIR_SETTINGS: Settings = {
    "latency": ("latency_s", parse_latency), "rate": ("bits_per_s", parse_link_rate),
    **dict.fromkeys(("jitter", "loss")),
}  # fmt: skip


@dataclass(frozen=True)
class LineTopology:
    lines: tuple[Line, ...]
    pairs: tuple[PairOverride, ...] = ()
    name: str = ""

    def __len__(self) -> int:
        return len(self.lines)

    def latency_s(self, a: Line, b: Line) -> float:
        """The one-way latency between two machines."""
        special = self._pair(a, b).latency_s
        return a.latency_s + b.latency_s if special is None else special

    def bits_per_s(self, a: Line, b: Line) -> float:
        """The rate limit of the path between two machines; 0: unlimited."""
        return self._pair(a, b).bits_per_s

    def first(self, count: int) -> LineTopology:
        """The first `count` lines; a single line is repeated `count` times. Raises ConfigError if there are too few."""
        if len(self.lines) == 1 and count > 1:
            [line] = self.lines
            return replace(self, lines=tuple(replace(line, name=f"{line.name} ({i + 1})") for i in range(count)))
        if count > len(self.lines):
            raise ConfigError(
                f"{count} peers for each fragment need a line each",
                why=f"there are {len(self.lines)}",
                do="give fewer --replicas, a larger topology, or one --line that all of them have",
            )
        return replace(self, lines=self.lines[:count])

    def _pair(self, a: Line, b: Line) -> PairOverride:
        return next(
            (pair for pair in self.pairs if {*pair.between} == {a.name, b.name}), PairOverride((a.name, b.name))
        )


def parse_line(text: str) -> Line:
    """Parse a home connection. "20/100/30ms" -> 20 Mbit/s up, 100 down, and a round trip of 30 ms between two such
    machines. A round trip crosses four lines, so the latency of one is a quarter of it. Raises ConfigError."""
    parts = text.replace(" ", "").lower().split("/")
    numbers = [float(part) for part in parts[:2] if re.fullmatch(r"[0-9]+(\.[0-9]+)?", part)]
    try:
        if len(parts) != 3 or len(numbers) != 2 or not 0 < min(numbers) <= max(numbers) <= 1e6:
            raise ValueError("it needs two rates over 0, up to 1,000,000 Mbit/s, and a time")
        return Line(text, numbers[0] * 1e6, numbers[1] * 1e6, parse_latency(parts[2]) / 4)
    except ValueError as error:
        raise ConfigError(f"--line {text} is not valid", why=str(error), do=f"write {LINE_EXAMPLE}") from None


def read_topology(name_or_file: str) -> LineTopology:
    """Read a preset topology by its name, or a file. Raises ConfigError."""
    path, document = read_topology_file(name_or_file)
    try:
        return replace(parse_topology(document), name=path.stem)
    except ValueError as error:
        do = "scripts/wanlab/README.md has the format"
        raise ConfigError(f"{path} is not a topology", why=str(error), do=do) from None


def ready_made() -> list[str]:
    """The names of the preset topologies."""
    return sorted(file.stem for file in preset_path("topologies/home-100.yaml").parent.glob("*.yaml"))


def read_topology_file(name_or_file: str) -> tuple[Path, Any]:
    """The file's path and its YAML document. Raises ConfigError."""
    path = Path(name_or_file)
    if name_or_file in ready_made():
        path = preset_path(f"topologies/{name_or_file}.yaml")
    try:
        return path, yaml.safe_load(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        do = f"name a YAML file or one of: {', '.join(ready_made())}"
        raise ConfigError(f"there is no topology {name_or_file!r}", do=do) from None
    except (OSError, ValueError, yaml.YAMLError, RecursionError) as error:
        why = " ".join(str(error).split())[:300]
        do = "scripts/wanlab/README.md has the format"
        raise ConfigError(f"{path} cannot be read as a topology", why=why, do=do) from None


def parse_topology(document: Any) -> LineTopology:
    """The content of a topology file. Raises ValueError."""
    lines = tuple(Line(str(name), **fields) for name, fields in parse_hosts(document, LINE_SETTINGS).items())
    pairs = parse_pairs(document, [line.name for line in lines], PAIR_SETTINGS)
    return LineTopology(lines, tuple(PairOverride(between, **fields) for between, fields in pairs.items()))


def parse_hosts(document: Any, settings: Settings) -> dict[Any, dict[str, Any]]:
    """Map each host's name to its fields, with the file's defaults filled in. Raises ValueError."""
    top = _check_keys(document, "a topology", TOPOLOGY_KEYS)
    defaults = _parse_fields(top.get("defaults"), "defaults", settings)
    hosts = top.get("hosts")
    if not isinstance(hosts, dict) or not 1 <= len(hosts) <= MAX_LINES:
        raise ValueError(f"a topology needs 1 to {MAX_LINES} hosts, below `hosts:`, one `name:` each")
    return {name: {**defaults, **_parse_fields(own, f"host {name}", settings)} for name, own in hosts.items()}


def parse_pairs(document: Any, names: Collection[str], settings: Settings) -> dict[tuple[str, str], dict[str, Any]]:
    """Map each pair of hosts to its fields. `names`: all host names. Raises ValueError."""
    entries = _check_keys(document, "a topology", TOPOLOGY_KEYS).get("pairs") or []
    if not isinstance(entries, list):
        raise ValueError("pairs: it is not a list: begin each with `- between: [a, b]`")
    found: dict[tuple[str, str], dict[str, Any]] = {}
    for entry in entries:
        between = _check_keys(entry, "a pair", {"between", *settings}).get("between")
        if not isinstance(between, list) or len(between) != 2 or not {*map(str, between)} <= {*names}:
            raise ValueError(f"a pair is between two hosts, not {between!r}; the hosts are: {', '.join(names)}")
        a, b = map(str, between)
        if a == b or (a, b) in found or (b, a) in found:
            raise ValueError(f"the pair {a}, {b} " + ("is one host" if a == b else "appears twice"))
        own = {key: value for key, value in entry.items() if key != "between"}
        found[a, b] = _parse_fields(own, f"pair {a}, {b}", settings)
    return found


def _parse_fields(value: Any, where: str, settings: Settings) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for key, text in _check_keys(value, where, settings).items():
        if (setting := settings[key]) is not None:
            name, parse = setting
            try:
                fields[name] = parse(text)
            except ValueError as error:
                raise ValueError(f"{where}: {key}: {error}") from None
    return fields


def _check_keys(value: Any, where: str, known: Collection[str]) -> Mapping[str, Any]:
    value = {} if value is None else value
    if not isinstance(value, dict):
        raise ValueError(f"{where} must be a mapping of settings, not {value!r}")
    if unknown := [str(key) for key in value if key not in known]:
        raise ValueError(f"{where}: unknown: {', '.join(unknown)}; known: {', '.join(sorted(known))}")
    return value

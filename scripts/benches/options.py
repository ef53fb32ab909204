"""Shared by the benchmarks: changes to the run that is measured, a folder to work in, and the lab."""

import contextlib
import json
import tempfile
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any

import yaml
from wanlab.lab import Lab
from wanlab.topology import Topology

from swarm.config import AveragingConfig, RunConfig, TrainConfig, canonical_json, run_from_dict
from swarm.errors import ConfigError

LAB = "bench"
ENDLESS_TOKENS = 10**12
"""so that no schedule ends while something is measured"""
SECTIONS = {"train": TrainConfig, "averaging": AveragingConfig}


@contextlib.contextmanager
def lab(topology: Topology, *, name: str = LAB) -> Iterator[Lab]:
    """Raises ConfigError where this machine has no labs."""
    from wanlab.requirements import missing

    if lacking := missing():
        do = "on Debian and Ubuntu: apt install iproute2 iptables gcc libc6-dev; and be root"
        raise ConfigError("this machine cannot run a WAN lab", why=f"it lacks: {', '.join(lacking)}", do=do)
    with Lab(name, topology) as up:
        yield up


@contextlib.contextmanager
def workspace() -> Iterator[Path]:
    """A temporary folder for homes, weights and logs. Its path is short, because homes contain Unix sockets."""
    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        yield Path(name)


def settings(pairs: list[str]) -> dict[str, dict[str, Any]]:
    """["bits=8"] -> {"averaging": {"bits": 8}}"""
    found: dict[str, dict[str, Any]] = {}
    homes = {field.name: section for section, cls in SECTIONS.items() for field in fields(cls)}
    for pair in pairs:
        key, _, value = pair.partition("=")
        if key not in homes or not value:
            do = f"write KEY=VALUE with one of: {', '.join(homes)}"
            raise ConfigError(f"--set does not know {pair!r}", do=do)
        found.setdefault(homes[key], {})[key] = yaml.safe_load(value)
    return found


def changed(run: RunConfig, changes: dict[str, Any], *, seed: int | None = None) -> RunConfig:
    """Sections are merged, other keys replaced. Raises ConfigError."""
    document = json.loads(canonical_json(run))
    for key, value in changes.items():
        document[key] = {**document[key], **value} if key in SECTIONS else value
    if seed is not None:
        document["seed"] = seed
    return run_from_dict(document, origin="the benchmark's run")


def write(run: RunConfig, file: Path) -> Path:
    """Write the run as YAML. The detour through JSON turns tuples into lists."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(yaml.safe_dump(json.loads(canonical_json(run))), encoding="utf-8")
    return file

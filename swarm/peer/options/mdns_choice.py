"""Decides `--mdns auto`."""

import dataclasses
import sys
from pathlib import Path

from swarm.config import PeerConfig

_CONTAINER_MARKERS = ("/.dockerenv", "/run/.containerenv")


def with_mdns_choice(config: PeerConfig, *, is_service: bool = False) -> PeerConfig:
    """Resolve `--mdns auto`. `auto` means on for a person's own computer: in a terminal or as a service. Scripts and
    containers often run on shared networks, where multicast finds no friend."""
    if config.mdns != "auto":
        return config
    is_personal = is_service or (sys.stdout.isatty() and config.ui != "json")
    is_on = is_personal and not any(Path(marker).exists() for marker in _CONTAINER_MARKERS)
    return dataclasses.replace(config, mdns="on" if is_on else "off")

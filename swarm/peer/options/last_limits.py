"""The limits and the network options of a home folder's last start. `swarm start` and `swarm join` keep them if they
are given no option."""

import contextlib
import dataclasses
import json
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from swarm.config import PeerConfig
from swarm.config.peer import OPTIONS
from swarm.errors import ConfigError
from swarm.home.unwritten import write_soon
from swarm.host.program import print_stderr, start_words
from swarm.peer.options.peer_options import LIMITS_HELP, parse_peer_config
from swarm.units import format_bytes

LIMITS_FILE = "last-limits.json"
SIZE_LIMITS = ("max_memory", "max_gpu_memory", "max_upload")
NETWORK_OPTIONS = ("listen", "announce", "no_introductions", "open_port", "page", "phone")
KEPT_LIMITS = tuple(dict.fromkeys([*SIZE_LIMITS, "max_fragments", *LIMITS_HELP, *NETWORK_OPTIONS]))


def with_last_limits(config: PeerConfig, arguments: Sequence[str]) -> PeerConfig:
    """The config of a command with these `arguments`. It is unchanged if they name more than the home folder, the run,
    and the options that a waiting peer advises."""
    others = [word for word in arguments if word not in ("--alone", "--rebuild")]
    names_only_the_run = re.fullmatch(r"(\0--(home|run-id)[=\0][^\0]*)*", "\0".join(["", *others]))
    if not names_only_the_run or not (kept := _dropped_limits(config)):
        return config
    lifting = f"{start_words('peer')} {shlex.join(arguments)}".strip()
    print_stderr(
        f"note: keeping {_describe(kept)} from the last start. To resume without limits or other options: {lifting}"
    )
    return dataclasses.replace(config, **kept)


def store_limits(config: PeerConfig) -> str:
    """Record the limits of a peer that holds its home folder. Returns a note on those that it has dropped, if any."""
    dropped = _dropped_limits(config)
    write_soon(Path(config.home).expanduser() / LIMITS_FILE, json.dumps(_limits_of(config)).encode())
    return f"the last start had {_describe(dropped)}, which this one does not have" if dropped else ""


def _limits_of(config: PeerConfig) -> dict[str, Any]:
    return {key: getattr(config, key) for key in KEPT_LIMITS if getattr(config, key) != OPTIONS[key].default}


def _dropped_limits(config: PeerConfig) -> dict[str, Any]:
    """The stored limits for which `config` has no value. A damaged file counts as empty."""
    with contextlib.suppress(OSError, ValueError, TypeError, ConfigError):
        stored = dict(json.loads((Path(config.home).expanduser() / LIMITS_FILE).read_bytes()))
        last = parse_peer_config(
            [word for key in KEPT_LIMITS if key in stored for word in _words(key, stored[key])], {}
        )
        return {key: value for key, value in _limits_of(last).items() if key not in _limits_of(config)}
    return {}


def _describe(limits: Mapping[str, Any]) -> str:
    shown = {
        key: format_bytes(value).replace(" ", "") if key in SIZE_LIMITS else value for key, value in limits.items()
    }
    return " ".join(word for key, value in shown.items() for word in _words(key, value))


def _words(key: str, value: object) -> list[str]:
    values = [] if value is True else value if isinstance(value, list) else [value]
    return [f"--{key.replace('_', '-')}", *map(str, values)]

"""What a member stores about the owner that it follows, and what it allows that owner's runs."""

import dataclasses
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from swarm.config import PeerConfig
from swarm.errors import ConfigError
from swarm.groups.letters import Letter
from swarm.groups.owned_group import read_stored
from swarm.home.run_store import RunStore
from swarm.host.files import atomic_write
from swarm.host.hardware.disk_use import folder_bytes
from swarm.network.wire.records import Maddr, Strict
from swarm.store.inputs import model_paths, text_paths
from swarm.units import format_bytes

FOLLOWING_FILE = "following.json"
DEFAULT_MAX_DOWNLOAD, DEFAULT_MAX_DISK = 20 * 10**9, 50 * 10**9
_PER_RUN_OPTIONS = (
    "new_swarm",
    "initial_peers",
    "ticket",
    "run_id",
    "rendezvous",
    "base",
    "fragments",
    "until_tokens",
    "stay",
    "role",
    "rebuild",
)


class Consent(Strict):
    max_download: int = DEFAULT_MAX_DOWNLOAD
    """The most bytes of models and text for one run"""
    max_disk: int = DEFAULT_MAX_DISK
    """The most bytes in the home folder"""
    use_hub_login: bool = False
    options: dict[str, Any] = {}
    """Fields of `PeerConfig`"""


class GroupMembership(Strict):
    ticket: str
    """The ticket for the group"""
    boards: list[Maddr]
    consent: Consent = Consent()
    letter: Letter | None = None
    """The newest one"""
    done: str = ""
    """The run and start of a letter that needs nothing more"""
    hub_bytes: dict[str, int] = {}
    """How much the hub cache grew while this peer took part in a run. Only the last run is kept"""
    relay: str = ""
    """The one in the invitation; a letter cannot replace it"""


def load_following(home: Path) -> GroupMembership | None:
    """Read which owner this home folder follows, if any. Raises HomeError."""
    return read_stored(home / FOLLOWING_FILE, GroupMembership, do="delete it, and follow again with your invitation")


def save_following(home: Path, following: GroupMembership) -> None:
    atomic_write(home / FOLLOWING_FILE, following.model_dump_json(indent=1).encode())


def check_follow_options(config: PeerConfig) -> None:
    """Raise ConfigError for options that cannot apply to runs that do not exist yet."""
    if config.reward is not None:
        raise ConfigError(
            "--reward cannot be used when following",
            why="following never runs code",
            do="join a run with a reward file by an invitation to that run",
        )
    if config.device == "all":
        raise ConfigError(
            "--device all cannot be used when following",
            why="a membership is for one peer",
            do="follow once for each GPU, with --device cuda:N, its own --home and its own invitation",
        )
    for key in _PER_RUN_OPTIONS:
        if getattr(config, key) != getattr(PeerConfig(), key):
            flag = f"--{key.replace('_', '-')}"
            raise ConfigError(f"{flag} cannot be used when following", why="it is about one run", do="leave it out")


def describe_consent(consent: Consent, config: PeerConfig) -> dict[str, str]:
    """Topic -> what runs may do."""
    hours = f"hours {config.hours}" if config.hours else "any hour"
    download = format_bytes(consent.max_download)
    disk = format_bytes(consent.max_disk)
    files = f"text in {config.data}" if config.data else "none of your files"
    return {
        "limits": f"{hours}, {download} of downloads per run, {disk} of disk",
        "access": f"{files}, {'and' if consent.use_hub_login else 'not'} your hub login",
    }


def with_absolute_paths(config: PeerConfig) -> PeerConfig:
    home, data = (path and os.path.abspath(os.path.expanduser(path)) for path in (config.home, config.data))
    return dataclasses.replace(config, home=str(home), data=data)


def peer_environment(environ: Mapping[str, str], consent: Consent) -> dict[str, str]:
    """The environment of the peer that takes part in a run."""
    if consent.use_hub_login:
        return dict(environ)
    found = {name: value for name, value in environ.items() if name not in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN")}
    return found | {"HF_HUB_DISABLE_IMPLICIT_TOKEN": "1", "HF_TOKEN_PATH": os.devnull}


def hub_cache_bytes() -> int:
    from huggingface_hub import constants  # it reads the environment when it is imported

    return folder_bytes([Path(constants.HF_HUB_CACHE), Path(constants.HF_ASSETS_CACHE)])


def exceeded_limit(home: Path, run_id: str, consent: Consent, *, hub_bytes: int) -> str:
    """Say which limit this run has exceeded and what to do, or return an empty string. `hub_bytes` is the size of its
    downloads from the hub."""
    store = RunStore.of(home, run_id)
    downloads = hub_bytes + folder_bytes([*model_paths(store), *text_paths(store)])
    if downloads > consent.max_download:
        return f"its downloads exceed {format_bytes(consent.max_download)}; swarm follow --max-download allows more"
    if folder_bytes([home]) > consent.max_disk:
        return (
            f"the home folder exceeds {format_bytes(consent.max_disk)}; free space with swarm runs delete, or allow "
            "more with swarm follow --max-disk"
        )
    return ""

"""`swarm peer --device all`: one peer on each GPU of this machine.

The first has the home folder and the screen. The others have the folders gpu-1, gpu-2, ... in it, and join through the
first. They follow its pauses and limits, share its main memory and upload equally, and stop when it does.
"""

import contextlib
import dataclasses
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import Any

from swarm.config import PeerConfig
from swarm.errors import ConfigError, SwarmError
from swarm.home.control_socket import ask_peer
from swarm.home.saved_run import share_local_paths
from swarm.host.hardware.container import available_bytes
from swarm.host.hardware.sensors import query_gpus
from swarm.host.system import refuse_on_windows
from swarm.peer.options.peer_options import peer_process
from swarm.peer.supervision.peer_signals import finish_with_parent, on_stop_signals
from swarm.peer.supervision.peer_waits import other_gpu_homes, watch_peer
from swarm.peer.supervision.restart import resume_config
lazy from swarm.network.access.own_peers import own_peers, own_peers_environment

FOLLOW_S, LATEST_FOLLOW_S = 0.5, 30.0
UNLIMITED_BYTES = 10**13


def gpu_devices() -> list[str]:
    """The names of the visible NVIDIA GPUs. Raises ConfigError if there is none."""
    instead = "start one peer for each GPU, with --device cuda:N and its own --home"
    refuse_on_windows("--device all", why="it passes signals on to its peers", instead=instead)
    count = len(query_gpus("index"))
    visible = _visible_gpus()
    if visible is not None:
        count = min(count, len(visible))
    if not count:
        raise ConfigError("--device all cannot be used", why="nvidia-smi finds no GPU", do="use --device auto")
    return [f"cuda:{index}" for index in range(count)]


def run_on_each(config: PeerConfig, devices: Sequence[str]) -> int:
    """Run one peer on each device, and return the first non-zero exit code."""
    config = dataclasses.replace(
        config,
        device=devices[0],
        max_upload=config.max_upload and config.max_upload // len(devices),
        max_memory=(config.max_memory or available_bytes()) // len(devices),
        max_gpu_memory=config.max_gpu_memory or config.max_memory or UNLIMITED_BYTES,  # each GPU has its own
    )
    homes = [Path(config.home) / f"gpu-{number}" for number in range(1, len(devices))]
    environ = os.environ | own_peers_environment([Path(config.home), *homes])
    first = _start(config, environ, sys.stdout)
    others = list[subprocess.Popen[bytes]]()
    is_stopping = False

    def stop_all(number: int, frame: FrameType | None = None) -> None:
        nonlocal is_stopping
        is_stopping = True
        for peer in first, *others:
            peer.send_signal(number)

    on_stop_signals(stop_all)
    while first.poll() is None:
        time.sleep(FOLLOW_S)
        with contextlib.suppress(SwarmError):  # it is starting or ending
            status = ask_peer(Path(config.home), "status")
            if status["is_stopping"] and not is_stopping:  # now, since each has its own work to save
                stop_all(signal.SIGTERM)
            if is_stopping:
                continue
            if status["maddrs"] and not others:
                for home in homes:
                    share_local_paths(Path(config.home), home)
                configs = [_follower(config, status, *pair) for pair in zip(homes, devices[1:], strict=True)]
                others.extend(_start(one, environ, subprocess.DEVNULL) for one in configs)
                if is_stopping:  # the signal has come before some of them were started
                    stop_all(signal.SIGTERM)
            for home in homes:
                with contextlib.suppress(SwarmError):
                    _follow(home, status)
    if not is_stopping:
        stop_all(signal.SIGTERM)
    codes = [peer.wait() for peer in (first, *others)]
    return next((code if code > 0 else 128 - code for code in codes if code), 0)


def await_others_saved(home: Path) -> bool:
    """In the first peer, wait until the others have saved their work too. Returns False if one of them does not."""
    follows_by = time.monotonic() + LATEST_FOLLOW_S
    try:
        for other in other_gpu_homes(home) if own_peers() else ():
            for status in watch_peer(other):
                if status is None or status["is_saved"]:
                    break
                if not (status["is_stopping"] or status["pause"]) and time.monotonic() > follows_by:
                    return False
    except SwarmError:
        return False
    return True


def _visible_gpus() -> list[str] | None:
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return None if visible is None else [word for word in visible.split(",") if word]


def _follower(config: PeerConfig, status: dict[str, Any], home: Path, device: str) -> PeerConfig:
    return dataclasses.replace(
        resume_config(config),
        home=str(home),
        device=device,
        initial_peers=status["maddrs"],
        run_id=status["run_id"],
        data=status["data"],
        text_through_stages=status["text_through_stages"],
        use_hub_login=status["use_hub_login"],
        listen=[re.sub("/tcp/[0-9]+", "/tcp/0", maddr) for maddr in config.listen],
        announce=[],
        page="off",
        phone=False,
        no_validation=True,
        finish_without_absent=False,
        wait_for_owner="yes",  # the first peer decides when to give up, and then ends this one
        name=config.name and f"{config.name[:32]} {home.name}",
    )


def _follow(home: Path, first: dict[str, Any]) -> None:
    own = ask_peer(home, "status")
    if own["limits"] != first["limits"]:
        ask_peer(home, "limits", changes={key: str(value or "off") for key, value in first["limits"].items()})
    if bool(first["pause"]) != own["pause"].startswith("until swarm resume"):
        ask_peer(home, "pause" if first["pause"] else "resume")


def _start(config: PeerConfig, environ: dict[str, str], output: Any) -> subprocess.Popen[bytes]:
    """Start a peer in a session of its own, so that Ctrl+C reaches it only once, through this process."""
    environ = environ | {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}  # as nvidia-smi counts them
    if config.device.startswith("cuda:"):  # a peer that sees only its own GPU takes no memory on the others
        index = int(config.device.partition(":")[2])
        visible = _visible_gpus()
        environ["CUDA_VISIBLE_DEVICES"] = str(index) if visible is None else visible[index]
        config = dataclasses.replace(config, device="cuda")
    return subprocess.Popen(
        **peer_process(config, environ), stdout=output, start_new_session=True, preexec_fn=finish_with_parent
    )

"""A person with a home folder, who types README's commands. Each command is a real process."""

import contextlib
import functools
import io
import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Any

import psutil

from everyday.patches import without_new_interpreters
from simulators.forked import LOADED, Forked

COMMAND_S = 180.0
ALSO_LOADED = (
    "swarm.cli.start",
    "swarm.cli.export",
    "swarm.peer.run_survey",
    "swarm.export.run_export",
    "swarm.launch.settings",
    "transformers.models.llama.modeling_llama",
)
"""Modules that each command would otherwise import, which takes longer than its part of a story"""

multiprocessing.get_context("forkserver").set_forkserver_preload([*LOADED, *ALSO_LOADED])

Patch = Callable[[], contextlib.AbstractContextManager[Any]]


class StoryFailed(Exception):
    pass


class Person:
    def __init__(
        self,
        name: str,
        folder: Path,
        *,
        step_s: float,
        patch: Patch = contextlib.nullcontext,
        always_forks: bool = False,
    ) -> None:
        """`step_s`: pause in each backward pass, which stands for a larger model. `patch` applies to all commands.
        `always_forks`: see `without_new_interpreters`."""
        self.name, self.home, self._pace_file = name, folder / name, folder / f"{name}.pace"
        self._main = functools.partial(_slowed_swarm, self._pace_file, patch, always_forks)
        self.last_errors = ""
        """What the last typed command wrote to stderr"""
        self.command: list[str] = []
        self.events: list[dict[str, Any]] = []
        """Since the last start"""
        self._earlier_tokens = 0
        self._process: Forked | None = None
        self._frozen: list[psutil.Process] = []
        self.change_address()
        self.set_pace(step_s)

    def __str__(self) -> str:
        activity = f"{self.last('activity', 'state')} {self.last('activity', 'text') or ''}"
        return f"{self.name} at {self.share:.0%}, exit code {self.exit_code}, {activity}"

    def change_address(self) -> None:
        """From the next start on."""
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self._address = f"/ip4/127.0.0.1/tcp/{probe.getsockname()[1]}"

    def set_pace(self, step_s: float) -> None:
        self._pace_file.write_text(str(step_s))

    def start(self) -> None:
        """The peer waits for the owner as it does on a terminal."""
        self._earlier_tokens = self.trained_tokens
        self.events = []
        self._process = process = Forked(
            self._main,
            [
                *self.command,
                "--home",
                str(self.home),
                "--listen",
                self._address,
                "--name",
                self.name,
                "--ui",
                "json",
                "--threads",
                "1",
                "--wait-for-owner",
                "yes",
            ],
        )
        for stream in (process.stdout, process.stderr):
            threading.Thread(target=self._read, args=(stream, self.events), daemon=True).start()

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        return self._process.poll() if self._process is not None else None

    @property
    def share(self) -> float:
        """How much of the run is trained, according to this person's peer."""
        if self.last("complete", "event"):
            return 1.0
        return float(self.last("progress", "trained_tokens") or 0) / float(self.last("progress", "total_tokens") or 1)

    @property
    def trained_tokens(self) -> int:
        """In all starts."""
        return self._earlier_tokens + max((e["tokens"] for e in self.events if e["event"] == "progress"), default=0)

    def last(self, kind: str, key: str) -> Any:
        return next((event[key] for event in reversed(self.events) if event["event"] == kind), None)

    def stop(self, number: int = signal.SIGINT) -> None:
        if self._process is not None:
            self._process.send_signal(number)
            try:
                self._process.wait(COMMAND_S)
            except subprocess.TimeoutExpired:
                raise StoryFailed(f"a peer does not end: {self}") from None

    def freeze(self, *, network_only: bool) -> None:
        """Suspend all processes of the peer, or only its libp2p daemon: the peer then trains on without a network."""
        assert self._process is not None
        with contextlib.suppress(psutil.NoSuchProcess):
            peer = psutil.Process(self._process.pid)
            family = [peer, *peer.children(recursive=True)]
            self._frozen = [one for one in family if not network_only or one.name() == "p2pd"]
            for process in self._frozen:
                process.suspend()

    def thaw(self) -> None:
        for process in self._frozen:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.resume()
        self._frozen = []

    def type(self, *words: str) -> str:
        """Run another command for this home folder, and return its output. Raises StoryFailed."""
        process = Forked(self._main, [*words, "--home", str(self.home)])
        (deadline := threading.Timer(COMMAND_S, process.kill)).start()
        output, self.last_errors = process.stdout.read(), process.stderr.read()
        deadline.cancel()
        self._read(io.StringIO(f"$ swarm {' '.join(words)}\n{self.last_errors}{output}"), [])
        if process.wait(COMMAND_S):
            raise StoryFailed(f"swarm {words[0]} failed for {self.name}: {self.last_errors.strip()}")
        return output

    def _read(self, stream: IO[str], events: list[dict[str, Any]]) -> None:
        with stream, self.home.with_suffix(".log").open("a") as log:
            for line in stream:
                print(f"{time.strftime('%H:%M:%S')} {line}", end="", file=log, flush=True)
                with contextlib.suppress(ValueError, TypeError):
                    events.append({"event": "", **json.loads(line)})


def _swarm(arguments: Sequence[str]) -> int:
    from swarm.__main__ import main

    sys.argv = ["swarm", *arguments]
    try:
        main()
    except SystemExit as end:
        return int(end.code or 0)


def _slowed_swarm(pace_file: Path, patch: Patch, always_forks: bool, arguments: Sequence[str]) -> int:
    import torch

    from swarm.peer.supervision.peer_signals import finish_with_parent

    def slowed(function: Callable[..., Any], share: float) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            time.sleep(share * float(pace_file.read_text() or 0))
            return function(*args, **kwargs)

        return call

    finish_with_parent()
    os.chdir(pace_file.parent)
    torch.autograd.backward = slowed(torch.autograd.backward, 1.0)
    torch.autograd.grad = slowed(torch.autograd.grad, 0.5)  # pipeline stages
    main = functools.partial(_slowed_swarm, pace_file, patch, always_forks)
    with patch(), without_new_interpreters(main) if always_forks else contextlib.nullcontext():
        return _swarm(arguments)

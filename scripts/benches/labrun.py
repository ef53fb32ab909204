"""Runs a swarm in the lab, with one peer per host, and records its events.

No process outlives the `with` block. A failure is a result too: DidNotFinish names the peer and quotes its stderr.
"""

import contextlib
import signal
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from wanlab.lab import Lab

from benches.labpeer import END_S, DidNotFinish, Peer
from swarm.cli.support.local_swarm import ALL_FILES
from swarm.errors import SwarmError
from swarm.home.saved_run import share_local_paths

PORT = 31337
POLL_S = 0.1
START_S = 180.0
FINISH_S = 60.0


class LabSwarm:
    """`with LabSwarm(lab, run_file, folder) as swarm: swarm.start_all()`

    `programs` has the arguments of Python for each host, to which the options of `swarm peer` are added."""

    def __init__(self, lab: Lab, run_file: Path, folder: Path, programs: Sequence[Sequence[str]] = ()) -> None:
        self._lab, self._run_file, self._folder = lab, run_file, folder
        self._programs = programs or [("-m", "swarm.peer")] * len(lab.hosts)
        self.peers: dict[int, Peer] = {}

    def __enter__(self) -> LabSwarm:
        self._folder.mkdir(parents=True, exist_ok=True)
        return self

    def __exit__(self, *_: object) -> None:
        for peer in self.peers.values():
            with contextlib.suppress(SwarmError):  # the lab removes it with the namespace, or says why not
                self._lab.crash(peer.host)
            peer.process.kill()
            peer.process.wait(END_S)

    def start_all(self) -> None:
        """Start all peers and wait until they train. They join through the first one."""
        first = self._start(0, "--new-swarm", "--run", str(self._run_file))
        self.wait(first.is_ready, timeout_s=START_S, what="peer 0 to be ready")
        for number in range(1, len(self._programs)):
            share_local_paths(self._folder / "peer-0", self._folder / f"peer-{number}")
            self._start(number, "--initial-peers", *first.last("ready", "maddrs"))
        self.wait(lambda: all(map(Peer.is_ready, self.peers.values())), timeout_s=START_S, what="all peers to be ready")

    def _start(self, number: int, *options: str) -> Peer:
        host = self._lab.hosts[number]
        argv = [
            *(sys.executable, *self._programs[number], *options, *ALL_FILES),
            *("--ui", "json", "--no-validation", "--threads", "1"),
            *("--home", str(self._folder / f"peer-{number}")),
            *("--listen", f"/ip4/{self._lab.ip(host)}/tcp/{PORT + number}"),
        ]
        self.peers[number] = Peer.start(self._lab, number, host, argv, errors=self._folder / f"peer-{number}.err")
        return self.peers[number]

    def finish(self) -> list[int]:
        """Ask all peers to end, and wait until they have. Returns the numbers of those that had to be killed."""
        for peer in self.peers.values():
            peer.process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + FINISH_S
        while any(peer.is_running() for peer in self.peers.values()) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        late = [peer.number for peer in self.peers.values() if peer.is_running()]
        for peer in self.peers.values():
            peer.process.kill()
            peer.wait()
        return late

    def wait(self, condition: Callable[[], bool], *, timeout_s: float, what: str) -> None:
        """Wait for a condition. Raises DidNotFinish on a timeout, or if a peer ends."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            for peer in self.peers.values():
                if not peer.is_running():
                    raise DidNotFinish(f"peer {peer.number} on {peer.host} ended by itself", why=peer.how_it_ended())
            if time.monotonic() > deadline:
                why = "; ".join(f"peer {peer.number}: {peer.where()}" for peer in self.peers.values())
                if not self._lab.is_running():
                    why = "the lab's forwarder has died"
                raise DidNotFinish(f"waited {timeout_s:.0f} s in vain for {what}", why=why)
            time.sleep(POLL_S)

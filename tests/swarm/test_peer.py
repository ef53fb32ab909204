"""What people and their scripts see of a peer process: events, signals, exit codes, and nothing left behind (I7)."""

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections import defaultdict
from pathlib import Path
from typing import Any

import psutil
import pytest

from swarm.cli.support.local_swarm import LocalPeer, LocalSwarm, finish_with_parent
from swarm.home.home import Home
from swarm.network.wire.keys import Keypair
from swarm.peer.options import peer_options
from tests.swarm.support import QUICK, RunPeer, Swarm, own_ports, write_run

START_S = 60.0
GONE_S = 10.0
STOP_S = 60.0
"""for the second signal to end a peer, on a machine that is busy with other tests as well"""
CONTRACT: dict[str, dict[str, type | tuple[type, ...]]] = {
    "ready": {"run_id": str, "peer_id": str, "maddrs": list, "join": str},
    "progress": {"tokens": int, "swarm_tokens": int, "loss": float, "tokens_per_s": (int, float), "peers": int},
    "round": {
        "fragment": int, "version": int, "digest": str, "contributors": int, "tokens": int,
        "bytes_sent": int, "bytes_received": int, "seconds": (int, float),
    },
    "warning": {"text": str},
    "left": {"reason": str},
    "activity": {"state": str, "text": str},
    "address": {"maddrs": list, "join": str},
    "operations": {"running": list},
    "validation": {"swarm_tokens": int, "loss": float, "right": int, "questions": int, "samples": list},
    "check": {"name": str, "text": str, "seconds": (int, float)},
}  # fmt: skip


class Ears:
    """Every event of every peer, in order."""

    def __init__(self) -> None:
        self._events: defaultdict[int, list[dict[str, Any]]] = defaultdict(list)

    def __call__(self, peer: LocalPeer, event: dict[str, Any]) -> None:
        self._events[id(peer)].append(event)

    def of(self, peer: LocalPeer, kind: str = "") -> list[dict[str, Any]]:
        return [event for event in self._events[id(peer)] if kind in ("", event["event"])]


class Traces:
    """Of a running peer process: what must not be there any more once it has ended, however it did."""

    def __init__(self, peer: LocalPeer) -> None:
        process = psutil.Process(peer.process.pid)
        self.children = process.children(recursive=True)
        self.files = [Path(child.cwd(), "control") for child in self.children if child.name() == "p2pd"]
        assert self.files and all(file.is_socket() for file in self.files), "the daemon's socket"
        self.files += [file.parent for file in self.files]
        self.files += [path for path in peer.home.iterdir() if path.name.startswith("p2p-")]
        for pid in [process.pid, *(child.pid for child in self.children)]:
            maps = Path(f"/proc/{pid}/maps")
            text = maps.read_text() if maps.exists() else ""
            self.files += [Path(name) for name in re.findall("/dev/shm/[^ \n]*", text)]
        names = sorted(os.path.basename(word) for child in self.children for word in child.cmdline())
        assert "watchdog.py" in names and "p2pd" in names

    def assert_gone(self) -> None:
        _, alive = psutil.wait_procs(self.children, timeout=GONE_S)
        assert not alive, f"left behind: {alive}"
        deadline = time.monotonic() + GONE_S
        while left := [file for file in self.files if file.exists()]:
            assert time.monotonic() < deadline, f"left behind: {left}"
            time.sleep(0.02)


def checkpoint_of(peer: LocalPeer) -> list[dict[str, Any]]:
    """The fragments of the newest checkpoint."""
    newest = max((peer.home / "runs").glob("*/checkpoints/*/manifest.json"))
    fragments: list[dict[str, Any]] = json.loads(newest.read_text())["fragments"]
    return fragments


def tips_in(checkpoint: list[dict[str, Any]]) -> dict[int, tuple[int, str]]:
    return {entry["fragment"]: (entry["version"], entry["digest"]) for entry in checkpoint}


def ready(swarm: LocalSwarm, *peers: LocalPeer) -> None:
    swarm.wait_for(lambda: all("ready" in peer.newest for peer in peers), timeout_s=START_S, what="peers to be ready")


def leave(swarm: LocalSwarm, peer: LocalPeer) -> None:
    """The first signal: it finishes."""
    traces = Traces(peer)
    peer.process.send_signal(signal.SIGTERM)
    swarm.wait_for(lambda: peer.process.poll() is not None, timeout_s=START_S, what="a peer to leave")
    while swarm.pump():
        pass
    assert peer.process.returncode == 0
    assert peer.last("left", "reason") == "told to stop"
    assert tips_in(checkpoint_of(peer)) == peer.tips, "the checkpoint holds its last rounds"
    traces.assert_gone()


def start_twin(home: Path, *arguments: str) -> subprocess.Popen[str]:
    """In a session of its own like all peers, or it would share the processor with the tests."""
    command = [sys.executable, "-m", "swarm.peer", "--home", str(home), "--listen", "/ip4/127.0.0.1/tcp/0", *arguments]
    return subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
        preexec_fn=finish_with_parent,
    )


@pytest.mark.nightly
def test_peer_life_cycle_from_first_start_to_sigkill(folder: Path) -> None:
    ears = Ears()
    with Swarm(folder, on_event=ears, forked=False) as swarm:
        first = swarm.start_peer("--new-swarm", "--run", str(write_run(folder)), "--page", str(own_ports()))
        ready(swarm, first)
        words = shlex.split(first.last("ready", "join"))
        assert words[:3] == ["python", "-m", "swarm.peer"]
        assert set(peer_options.parse_peer_config(words[3:], {}).initial_peers) <= set(first.last("ready", "maddrs"))
        second = swarm.start_peer(*words[3:])
        swarm.wait_for(
            lambda: all(p.last("round", "contributors") == 2 and "progress" in p.newest for p in swarm.peers),
            timeout_s=START_S, what="a round of both",
        )  # fmt: skip
        with urllib.request.urlopen(f"http://127.0.0.1:{own_ports()}/status.json", timeout=START_S) as page:
            assert [len(peer["held"]) for peer in json.load(page)["peers"]] == [2, 2]

        of_a_running_peer = shutil.ignore_patterns("lock", "control.sock", "p2p-*", ".*.tmp")
        shutil.copytree(first.home, folder / "twin", ignore=of_a_running_peer)
        twin = start_twin(folder / "twin", "--initial-peers", *second.last("ready", "maddrs"))
        swarm.wait_for(lambda: twin.poll() is not None, timeout_s=START_S, what="the twin to be refused")
        said = twin.communicate()[1]
        assert twin.returncode == 1 and "identity" in said and "--home" in said and "Traceback" not in said, said

        leave(swarm, second)
        assert not [text for text in second.warnings if "were not averaged" in text], second.warnings
        settled = checkpoint_of(second)
        swarm.wait_for(
            lambda: all(first.tips[entry["fragment"]][0] > entry["version"] for entry in settled),
            timeout_s=START_S,
            what="the other to go on",
        )
        leave(swarm, first)
        trained = first.last("progress", "tokens") + second.last("progress", "tokens")
        assert [entry["tokens"] for entry in checkpoint_of(first)] == [trained] * 2, "every token in one commit, once"

        for peer in (first, second):
            events = ears.of(peer)
            for event in events:
                fields = CONTRACT[event["event"]]
                assert all(isinstance(event[name], kind) for name, kind in fields.items()), event
                flags = {name for name, value in event.items() if isinstance(value, bool)}
                assert flags <= {"is_over", "can_invite", "ranks_pairs"}, event
            kinds = [event["event"] for event in events]
            assert kinds.count("ready") == kinds.count("left") == 1 and kinds[-1] == "left"
            checks = [e["name"] for e in ears.of(peer, "check")]
            assert [checks.pop(), checks.pop()] == ["saved", "leaving"]
            assert ("access" in checks) == (peer is first), "the starter is told who can join"
            checks = [name for name in checks if name not in ("page", "text", "access")]
            assert checks[:6] == ["device", "network", "reachable", "memory", "state", "training"]
            assert checks[6:] in ([], ["reachable"]), "the first peer can ask only once there is another one"
            assert kinds[0] == "check", "the checklist comes first"
            for fragment in range(2):
                versions = [e["version"] for e in ears.of(peer, "round") if e["fragment"] == fragment]
                assert versions == list(range(versions[0], versions[0] + len(versions)))

        # both are off; each comes back alone, from its own checkpoint, and the last to leave needs no arguments
        again = [swarm.start_peer(number=first.number), swarm.start_peer("--alone", number=second.number)]
        ready(swarm, *again)
        for old, new in zip((first, second), again, strict=True):
            assert new.last("ready", "peer_id") == old.last("ready", "peer_id")
            assert new.last("ready", "run_id") == old.last("ready", "run_id")
            state = next(e["text"] for e in ears.of(new, "check") if e["name"] == "state")
            assert "tokens: from" in state and state.endswith(", ".join(str(e["version"]) for e in checkpoint_of(old)))
        swarm.wait_for(lambda: all("progress" in p.newest for p in again), timeout_s=START_S, what="training")

        with pytest.raises(SystemExit, match="in vain for nothing") as failed:
            swarm.wait_for(lambda: False, timeout_s=0.0, what="nothing")
        told = str(failed.value)
        mains = told.count("in _run_module_as_main\n")  # a signal may come to a thread of C++: none is "current" then
        assert mains == 2 and "swarm/peer/__init__.py" in told, (
            f"where every thread of each peer is, the main one last: {told}"
        )

        traces = [Traces(peer) for peer in again]
        again[0].process.kill()
        again[1].process.send_signal(signal.SIGINT)
        assert again[1].process.wait(STOP_S) == 0
        for left in traces:
            left.assert_gone()


@pytest.mark.slow
def test_a_peer_trains_to_its_goal_and_leaves(run_peer: RunPeer, tmp_path: Path) -> None:
    run = write_run(tmp_path, averaging=QUICK)
    started = run_peer(
        "--new-swarm",
        "--run",
        run,
        "--home",
        tmp_path / "home",
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--page",
        own_ports(),
        "--threads",
        1,
        "--until-tokens",
        3_000,
    )
    assert started == (0, "")
    [journal] = (tmp_path / "home" / "runs").glob("*/events.jsonl")
    events = [json.loads(line) for line in journal.read_text().splitlines()]
    assert {"ready", "round", "progress"} <= {event["event"] for event in events}
    assert re.fullmatch("the swarm has trained [0-9]+ tokens", events[-1]["reason"])
    [*_, newest] = sorted((tmp_path / "home" / "runs").glob("*/checkpoints/*/manifest.json"))
    tokens = min(entry["tokens"] for entry in json.loads(newest.read_text())["fragments"])
    assert tokens >= 3_000 and events[-1]["reason"] == f"the swarm has trained {tokens} tokens"


@pytest.mark.nightly
def test_until_tokens_all_leave_with_the_same_weights(folder: Path) -> None:
    with Home.open(folder / "peer-0") as home:
        peer_id = Keypair(home.key_bytes()).peer_id
    with socket.create_server(("127.0.0.1", 0)) as probe:
        place = f"/ip4/127.0.0.1/tcp/{probe.getsockname()[1]}"
    run = write_run(folder)
    until = ["--until-tokens", "60k"]  # at its pace, one peer would need much longer than the others need to join
    with Swarm(folder) as swarm:
        swarm.start_peer("--new-swarm", "--run", str(run), "--listen", place, "--no-key", *until)
        for _ in range(2):
            swarm.start_peer("--initial-peers", f"{place}/p2p/{peer_id}", "--data", str(folder), *until)
        swarm.wait_for(lambda: not swarm.running(), timeout_s=4 * START_S, what="60,000 tokens")
        while swarm.pump():
            pass
        assert [peer.process.returncode for peer in swarm.peers] == [0, 0, 0]
        for peer in swarm.peers:
            assert re.fullmatch("the swarm has trained [0-9]+ tokens", peer.last("left", "reason"))
            assert checkpoint_of(peer) == checkpoint_of(swarm.peers[0]), "one truth"
        assert min(entry["tokens"] for entry in checkpoint_of(swarm.peers[0])) >= 60_000


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["--help"], ["--print-config"]])
def test_informational_options_are_quick_and_create_no_home(arguments: list[str], tmp_path: Path) -> None:
    command = [sys.executable, "-m", "swarm.peer", "--home", str(tmp_path / "home"), *arguments]
    began_s = os.times().children_user
    done = subprocess.run(command, capture_output=True, text=True, timeout=STOP_S)
    assert done.returncode == 0 and "home" in done.stdout and not done.stderr
    assert os.times().children_user - began_s < 5 and not (tmp_path / "home").exists()

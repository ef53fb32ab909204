"""Scripts get the exit codes, JSON keys and piped output of the release that they were written for."""

import json
import os
import subprocess
import sys

import pytest

from tests.compat.conftest import checkout
from tests.compat.released import ROOT
from tests.swarm.support import QUICK, write_run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def swarm(release, home, *words):
    command = [sys.executable, "-m", "swarm", *map(str, words), "--home", str(home)]
    environment = os.environ | {"PYTHONPATH": str(release)}
    return subprocess.run(
        command, cwd=release, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )


def typed_keys(name, document):
    return {f"{name}.{key}: {type(value).__name__}" for key, value in document.items() if value is not None}


def after_the_end(release, home):
    return swarm(release, home, "status").returncode, swarm(release, home, "invite").stdout.partition(" /")[0]


def facts(release, home, command, run):
    """What a script sees when it trains a run to its end, and exports it."""
    peer = swarm(release, home, command, "--new-swarm", "--run", run, "--ui=json", "--listen=/ip4/127.0.0.1/tcp/0")
    export = swarm(release, home, "export", home / "model", "--json")
    assert peer.returncode == export.returncode == 0, peer.stderr + export.stderr
    events = {event["event"]: event for event in map(json.loads, peer.stdout.splitlines())}
    found = typed_keys("export", json.loads(export.stdout))
    for kind in ("check", "ready", "round", "progress", "complete", "left"):
        found |= {f"{kind}.{key}" for key in events[kind]}
    for words in (["pause"], ["finish"], ["run", "set"], ["invite", "--uses", "0"]):
        found.add(f"{words} exits with {swarm(release, home, *words).returncode}")
    return found | {"join: " + events["ready"]["join"].partition(" /")[0]}


@pytest.mark.parametrize(
    ("commit", "run_format", "command", "expected"),
    [
        ("39046dd", 3, "peer", (1, "python -m swarm.peer --initial-peers")),
        ("f63b8fa", 4, "start", (0, "swarm join --initial-peers")),
    ],
)
def test_a_script_sees_what_its_release_showed(tmp_path, commit, run_format, command, expected):
    release, old, new = checkout(commit, tmp_path / "release"), tmp_path / "old", tmp_path / "new"
    settings = {"access": {"join": "invite"}, "train": {"total_tokens": 3000}, "averaging": QUICK}
    released = facts(release, old, command, write_run(tmp_path, format=run_format, **settings))
    assert released - facts(ROOT, new, command, write_run(tmp_path, format=4, **settings)) == set()
    assert after_the_end(release, old) == after_the_end(ROOT, old) == after_the_end(ROOT, new) == expected

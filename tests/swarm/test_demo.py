"""The demo with real peers: stages form, one peer is killed, the others take over, and the loss keeps falling."""

import re
import signal

import psutil
import pytest

from swarm.cli import demo
from tests.swarm.support import Swarm
from tests.swarm.test_faults import assert_gone
from tests.swarm.test_stages import four_fragments

STEPS = [
    "all peers of this machine have joined",
    "monitor: 3 peers in the DHT",
    r"layers 1-2: peer-1.*layers 3-4: peer-\d",
    r"killed peer-\d, which held layers \d-\d",
    r"peer-\d moves from layers \d-\d to layers \d-\d",
    r"tokens flow again, \d+ s after the kill",
    "monitor: 2 peers in the DHT",
    r"layers 1-2: peer-\d   layers 3-4: peer-\d\n",
    "done: ",
    "The model is in ",
]


class EndsAfterTakeover(demo._Scenario):
    """As with the default run, whose model takes minutes."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._ends_after_takeover = True


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_demo_shows_stages_a_kill_and_a_takeover(tmp_path, monkeypatch, capfd):
    loaded = []
    children = set()

    def on_event(peer, event):
        if event["event"] == "ready":
            children.update(psutil.Process(peer.process.pid).children(recursive=True))
        # While the stages form, a peer that moves may also load a spare copy, which the demo does not show.
        is_after_kill = any(one.process.returncode for one in swarm.peers)
        if is_after_kill and event.get("name") == "fragment" and "spare copy" in event["text"]:
            loaded.append(event["text"])

    swarm = Swarm(tmp_path / "home", on_event=on_event)
    monkeypatch.setattr(demo, "LocalSwarm", lambda root: swarm)
    monkeypatch.setattr(demo, "TOKENS_BEFORE_KILL", 1)
    monkeypatch.setattr(demo, "TOKENS_AFTER_TAKEOVER", 8_000)
    monkeypatch.setattr(demo, "_Scenario", EndsAfterTakeover)
    assert demo.main(["--home", str(swarm.home), "--run", str(four_fragments(tmp_path))]) == 0
    out, err = capfd.readouterr()
    assert re.search(".*".join(STEPS), out, re.DOTALL), out
    assert loaded and all(text in out for text in loaded) and "rebuilt" not in out
    assert sorted(peer.process.returncode for peer in swarm.peers) == [-signal.SIGKILL, 0, 0]
    before, at_kill, after = map(float, re.findall(r"([\d.]+) nats per byte", out))
    assert before > at_kill > after
    assert (swarm.home / "model" / "model.safetensors").is_file() and "Start your peer" not in out + err
    assert all(len(line) < 80 for line in out.splitlines() if "/" not in line.replace("tok/s", ""))
    assert_gone(list(children))


@pytest.mark.nightly
def test_demo_that_ends_before_the_takeover_exports_all_stages(tmp_path, monkeypatch, capfd):
    limit = ["--until-tokens", "1"]
    monkeypatch.setattr(demo, "LocalSwarm", Swarm)
    assert demo.main(["--home", str(tmp_path / "home"), "--run", str(four_fragments(tmp_path)), *limit]) == 0
    assert "too short to show a takeover" in capfd.readouterr().out
    assert (tmp_path / "home" / "model" / "model.safetensors").is_file()

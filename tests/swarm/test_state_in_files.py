"""Real peers whose global states are in files."""

import json
import os
import shutil
import signal
import struct
from functools import partial
from pathlib import Path

import pytest

from simulators.forked import Forked
from swarm.home.control_socket import ask_peer
from swarm.home.run_store import RunStore
from swarm.host.hardware.retention import FILE_RETENTION
from swarm.inference.global_weights import from_home
from swarm.store.models import Wanted, newest_model
from tests.cheap_peers import cheap_peer
from tests.swarm.support import Swarm, write_run
from tests.unit.store.support import file_of

WAIT_S = 180


def peer_in_files(arguments):
    """It is killed in the middle of a checkpoint once its home has the file `kill`."""
    from swarm.checkpoint import autosave, tensor_file
    from swarm.train.memory import memory_modes

    trigger = Path(arguments[arguments.index("--home") + 1], "kill")
    pieces = tensor_file.file_pieces

    def pieces_until_killed(tensors, metadata, dtype):
        for piece in pieces(tensors, metadata, dtype):
            yield piece
            if "digest" in metadata and trigger.exists():
                trigger.unlink()
                os.kill(os.getpid(), signal.SIGKILL)

    tensor_file.file_pieces = pieces_until_killed
    memory_modes.LEAST_RETENTIONS = (FILE_RETENTION,)
    memory_modes.FEWEST_FILE_ROUND_BYTES = 0
    if trigger.with_name("rare-checkpoints").exists():
        autosave.AUTOSAVE_S = 3600
        autosave.MAX_APPENDED_ROUNDS = 10**6
    else:
        autosave.MAX_APPENDED_ROUNDS = 3
    return cheap_peer([*arguments, "--no-validation"])


class SwarmInFiles(Swarm):
    def _launch(self, arguments):
        return Forked(peer_in_files, arguments)


def stored_digests(one):
    return [state.digest for state in newest_model(RunStore(next(one.home.glob("runs/*"))), Wanted(2)).states]


@pytest.mark.slow
def test_a_peer_joins_late_is_killed_while_it_saves_and_returns(tmp_path):
    with SwarmInFiles(tmp_path) as swarm:
        wait_for = partial(swarm.wait_for, timeout_s=WAIT_S)
        owner = swarm.start_peer("--new-swarm", "--run", str(write_run(tmp_path)))
        wait_for(lambda: owner.last("round", "version") >= 2, what="rounds of one peer")
        joining = "--initial-peers", *owner.last("ready", "maddrs")
        friend = swarm.start_peer(*joining)
        wait_for(lambda: friend.last("round", "contributors") == 2 and stored_digests(friend), what="a checkpoint")

        (friend.home / "kill").touch()
        wait_for(lambda: friend.process.poll() is not None, what="the kill")
        assert stored_digests(friend) and list(friend.home.glob("runs/*/objects/.*.tmp"))
        assert list(friend.home.glob("runs/*/catch-up/result-*.seek"))
        leftovers = list(friend.home.glob("runs/*/catch-up/scratch-*"))

        friend = swarm.start_peer(*joining, number=friend.number)
        wait_for(lambda: friend.last("round", "counted"), what="a contribution after the return")
        swarm.finish()
        assert [owner.process.returncode, friend.process.returncode] == [0, 0]
        assert stored_digests(owner) == stored_digests(friend) == [owner.tips[index][1] for index in range(2)]
        assert leftovers and not any(path.exists() for path in leftovers)
        assert not [text for one in swarm.peers for text in one.warnings if "disk" in text or "damaged" in text]


def damage(path):
    with path.open("r+b") as file:
        file.seek(-400, os.SEEK_END)
        file.write(struct.pack("<f", 1e30))


def start_alone(swarm, folder):
    (folder / "peer-0").mkdir()
    (folder / "peer-0" / "rare-checkpoints").touch()
    run = write_run(folder, averaging={"tokens_per_round": 500, "max_round_s": 1})
    owner = swarm.start_peer("--new-swarm", "--run", str(run))
    swarm.wait_for(lambda: min(owner.last("progress", "versions", [0])) >= 3, timeout_s=WAIT_S, what="rounds")
    return owner


@pytest.mark.nightly
def test_a_lone_peer_that_is_killed_keeps_its_rounds_and_its_place_in_the_text(tmp_path):
    with SwarmInFiles(tmp_path) as swarm:
        killed = start_alone(swarm, tmp_path)
        swarm.wait_for(lambda: list(killed.home.glob("runs/*/position.json")), timeout_s=WAIT_S, what="its position")
        killed.process.kill()
        killed.process.wait()
        while swarm.pump():
            pass
        position = json.loads(next(killed.home.glob("runs/*/position.json")).read_bytes())["stream"]
        again = swarm.start_peer("--until-tokens", "1", number=0)
        swarm.wait_for(lambda: "left" in again.newest, timeout_s=WAIT_S, what="the restart")
    assert killed.digests.items() <= again.digests.items() and not again.warnings
    newest = json.loads(max(again.home.glob("runs/*/checkpoints/0*/manifest.json")).read_bytes())
    assert all(entry["version"] >= killed.tips[entry["fragment"]][0] for entry in newest["fragments"])
    assert position and newest["stream"]


@pytest.mark.nightly
def test_a_lone_peer_returns_to_an_intact_checkpoint(tmp_path):
    with SwarmInFiles(tmp_path) as swarm:
        owner = start_alone(swarm, tmp_path)
        ask_peer(owner.home, "checkpoint")
        version = owner.tips[0][0]
        swarm.wait_for(lambda: owner.tips[0][0] > version + 1, timeout_s=WAIT_S, what="more rounds")
        ask_peer(owner.home, "checkpoint")
        damaged = file_of(max(owner.home.glob("runs/*/checkpoints/0*")))
        damage(damaged)
        swarm.wait_for(lambda: "was ignored" in " ".join(owner.warnings), timeout_s=WAIT_S, what="the return")
        version = max(version for fragment, version in owner.digests if fragment == 0)
        swarm.wait_for(lambda: owner.tips[0][0] > version, timeout_s=WAIT_S, what="new rounds")
        swarm.finish()
    assert f"{damaged} is damaged" in owner.warnings[0] and "learning rate" not in " ".join(owner.warnings)
    assert owner.process.returncode == 0 and stored_digests(owner) == [owner.tips[index][1] for index in range(2)]
    assert from_home(owner.home, say=print).states[0].read_weights(0, None).abs().max() < 100


@pytest.mark.nightly
def test_a_friend_repairs_a_damaged_checkpoint(tmp_path):
    said = []
    with SwarmInFiles(tmp_path) as swarm:
        swarm.on_event = lambda peer, event: said.append(event.get("name"))
        owner = start_alone(swarm, tmp_path)
        swarm.finish()
        shutil.copytree(owner.home / "runs", tmp_path / "peer-1" / "runs")
        (tmp_path / "peer-1" / "rare-checkpoints").touch()
        owner = swarm.start_peer(number=0)
        swarm.wait_for(lambda: "ready" in owner.newest, timeout_s=WAIT_S, what="the owner")
        friend = swarm.start_peer("--initial-peers", *owner.last("ready", "maddrs"), number=1)
        swarm.wait_for(lambda: owner.last("round", "contributors") == 2, timeout_s=WAIT_S, what="a round of both")
        damage(file_of(max(owner.home.glob("runs/*/checkpoints/0*"))))
        swarm.wait_for(lambda: "repaired" in said, timeout_s=WAIT_S, what="the repair")
        swarm.wait_for(lambda: 0 in friend.tips, timeout_s=WAIT_S, what="the friend's round of that fragment")
        version = friend.tips[0][0]
        swarm.wait_for(lambda: owner.tips[0][0] > version + 1, timeout_s=WAIT_S, what="further rounds")
        swarm.finish()
    assert stored_digests(owner) == stored_digests(friend) and "was ignored" not in " ".join(owner.warnings)

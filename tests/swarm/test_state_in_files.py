"""Real peers whose global states are in files."""

import os
import signal
from functools import partial
from pathlib import Path

import pytest

from swarm.host.hardware.retention import FILE_RETENTION
from swarm.host.store.checkpoints import intact_checkpoints
from swarm.testing.forked import Forked
from tests.cheap_peers import cheap_peer
from tests.swarm.support import Swarm, write_run

WAIT_S = 180


def peer_in_files(arguments):
    """It is killed in the middle of a checkpoint once its home has the file `kill`."""
    from swarm.train.holding import memory_modes
    from swarm.train.storage import autosave, state_file

    trigger = Path(arguments[arguments.index("--home") + 1], "kill")
    pieces = state_file._pieces

    def pieces_until_killed(tensors, metadata, dtype):
        for piece in pieces(tensors, metadata, dtype):
            yield piece
            if "digest" in metadata and trigger.exists():
                trigger.unlink()
                os.kill(os.getpid(), signal.SIGKILL)

    state_file._pieces = pieces_until_killed
    memory_modes.LEAST_RETENTIONS = (FILE_RETENTION,)
    memory_modes.FEWEST_FILE_ROUND_BYTES = 0
    autosave.MAX_APPENDED_ROUNDS = 3
    return cheap_peer([*arguments, "--no-validation"])


class SwarmInFiles(Swarm):
    def _launch(self, arguments):
        return Forked(peer_in_files, arguments)


def stored_digests(one):
    newest = next(intact_checkpoints(next(one.home.glob("runs/*")) / "checkpoints", 2), None)
    return newest and [state.digest for state in newest.states]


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
        assert stored_digests(friend) and list(friend.home.glob("runs/*/checkpoints/.*.tmp"))
        assert list(friend.home.glob("runs/*/catch-up/result-*.seek"))
        leftovers = list(friend.home.glob("runs/*/catch-up/scratch-*"))

        friend = swarm.start_peer(*joining, number=friend.number)
        wait_for(lambda: friend.last("round", "counted"), what="a contribution after the return")
        swarm.finish()
        assert [owner.process.returncode, friend.process.returncode] == [0, 0]
        assert stored_digests(owner) == stored_digests(friend) == [owner.tips[index][1] for index in range(2)]
        assert leftovers and not any(path.exists() for path in leftovers)
        assert not [text for one in swarm.peers for text in one.warnings if "disk" in text or "damaged" in text]

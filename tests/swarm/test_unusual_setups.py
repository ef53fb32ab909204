"""What people have reported of other programs of this kind: odd machines, names, clocks and lost keys."""

import os
import pwd
import resource
import shutil
import socket
import time
from pathlib import Path

import pytest

from simulators.forked import Forked
from tests.cheap_peers import cheap_peer
from tests.swarm.support import QUICK, Swarm, wait_until, write_run
from tests.swarm.test_peer_commands import STEP_S, wait_for

pytestmark = pytest.mark.slow


def on_an_odd_machine(arguments):
    """It allows few open files, has no name for its user, and its clock jumps when a file appears."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    pwd.getpwuid = {}.__getitem__
    for name in ("USER", "LOGNAME"):
        os.environ.pop(name, None)
    right, jump = time.time, Path(arguments[arguments.index("--home") + 1]) / "jump"
    time.time = lambda: right() + 3600 * jump.exists()
    return cheap_peer(arguments)


class OddSwarm(Swarm):
    def _launch(self, arguments):
        return Forked(on_an_odd_machine, arguments)


@pytest.mark.nightly
def test_odd_machines_train_through_a_dynamic_name_and_a_jump_of_the_clock(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    places = ["--listen", f"/ip4/127.0.0.1/tcp/{port}", "--announce", f"/dns4/localhost/tcp/{port}"]
    with OddSwarm(tmp_path) as swarm:
        first = swarm.start_peer("--new-swarm", "--run", str(write_run(tmp_path, averaging=QUICK)), *places)
        wait_for(swarm, lambda: "/dns4/localhost/" in first.last("ready", "join", ""))
        second = swarm.start_peer(*first.last("ready", "join").split()[3:])

        def together():
            goal = first.last("round", "version") + 5
            wait_for(swarm, lambda: second.last("round", "version") > goal and second.last("round", "contributors") > 1)

        for change in (Path.touch, Path.unlink):
            together()
            change(second.home / "jump")
        together()


@pytest.mark.nightly
def test_old_join_command_to_a_changed_identity_is_explained(tmp_path):
    start = ["--new-swarm", "--run", str(write_run(tmp_path))]
    with Swarm(tmp_path) as swarm:
        old = swarm.start_peer(*start)
        wait_for(swarm, lambda: "ready" in old.newest)
        swarm.finish()
        shutil.rmtree(old.home)
        [maddr] = old.last("ready", "maddrs")
        new = swarm.start_peer(*start, "--listen", maddr.partition("/key")[0], number=0)
        wait_for(swarm, lambda: "ready" in new.newest)
        friend = swarm.start_peer("--initial-peers", maddr, "--join-timeout-s", "2")
        assert friend.process.wait(STEP_S) == 1
        wait_until(lambda: "fresh join command" in "".join(friend.stderr), timeout_s=STEP_S, what="its advice")

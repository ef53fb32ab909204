"""No command line of a process that swarm starts has a secret or a marker, and a typed one leaves at the start."""

import contextlib
import os
import re
import shlex
import subprocess
import sys

import psutil
import pytest

from swarm.errors import SwarmError
from swarm.home.control_socket import ask_peer
from tests.swarm.support import QUICK, write_run
from tests.swarm.test_who_sees_what import MARKERS, WAIT_S, markers_in
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")]
LOCAL = ("--listen", "/ip4/127.0.0.1/tcp/0", "--threads", "1", "--no-validation", "--page", "off")
RECORD_STARTS = """
import sys
def note(event, arguments):
    if event in ("subprocess.Popen", "os.exec", "os.posix_spawn"):
        with open({log!r}, "a") as log:
            print(arguments[1], file=log)
sys.addaudithook(note)
"""
SWARM = "from swarm.__main__ import main; main()"
ON_TWO_DEVICES = f"from swarm.peer.supervision import every_gpu; every_gpu.gpu_devices = lambda: ['cpu'] * 2; {SWARM}"
SCRIPT = """
import swarm
with swarm.join(input(), listen="/ip4/127.0.0.1/tcp/0", threads=1, no_validation=True, progress=False):
    input()
"""
DEMO_ON_LOOPBACK = f"""
from swarm.cli.support.local_swarm import LocalSwarm
launch = LocalSwarm._launch
LocalSwarm._launch = lambda self, words: launch(self, [word.replace("0.0.0.0", "127.0.0.1") for word in words])
{SWARM}
"""


class Machine:
    """Records each command line as it is started, and later as the process list has it."""

    def __init__(self, root, cleanup):
        self.root, self._cleanup, self._log, self._started = root, cleanup, root / "started.txt", []
        (root / "sitecustomize.py").write_text(RECORD_STARTS.format(log=str(self._log)))

    def folder(self, role):
        folder = self.root / MARKERS.get(f"{role}'s login", role) / MARKERS.get(f"{role}'s folder", "work")
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "secrets.py").write_text("raise SystemExit('a file of the working directory has run')")
        return folder

    def types(self, role, program, *words, **options):
        folder, token = self.folder(role), MARKERS.get(f"{role}'s token", "")
        variables = {"HOME": str(folder.parent), "HF_TOKEN": token, "PYTHONPATH": str(self.root)}
        command = [sys.executable, "-P", "-c", program, *map(str, words)]
        process = psutil.Popen(command, cwd=folder, env=os.environ | variables, text=True, **options)
        self._started.append(process)
        self._cleanup.callback(end, process)
        return process

    def invitation(self, *words):
        return self.types("owner", SWARM, "invite", *words, stdout=subprocess.PIPE).communicate()[0].strip()

    def wait(self, home, condition):
        def holds():
            with contextlib.suppress(SwarmError):
                return condition(ask_peer(home, "status"))

        wait_until(holds, timeout_s=2 * WAIT_S, what=f"the peer in {home}")
        return ask_peer(home, "status")

    def command_lines(self):
        running = [process for process in self._started if process.poll() is None]
        family = [one for process in running for one in (process, *process.children(recursive=True))]
        return self._log.read_text() + "\n".join(" ".join(one.cmdline()) for one in family)


def end(process):
    if process.poll() is None:
        for one in (*process.children(recursive=True), process):
            with contextlib.suppress(psutil.NoSuchProcess):
                one.kill()
    process.wait()


@pytest.fixture
def machine(folder):
    with contextlib.ExitStack() as cleanup:
        yield Machine(folder, cleanup)


def has_joined(status):
    return status["maddrs"]


def found_in(lines, *secrets):
    assert lines.count("'swarm.peer'") >= 2 and "p2pd" in lines
    assert not re.search("--ticket|/key/", lines)
    return markers_in(lines.encode(), markers=MARKERS | dict(enumerate(secrets)))


def test_a_script_a_pause_and_a_follower(machine):
    owner, friend, member = (machine.folder(role).parent / ".swarm" for role in ("owner", "friend", "member"))
    run = write_run(machine.folder("owner"), access={"join": "invite"}, share_text=True, averaging=QUICK)
    machine.types("owner", SWARM, "peer", "--new-swarm", "--run", run, *LOCAL)
    machine.wait(owner, has_joined)
    lines = [machine.invitation("ada"), machine.invitation("bo", "--group")]

    script = machine.types("friend", SCRIPT, stdin=subprocess.PIPE)
    print(lines[0], file=script.stdin, flush=True)
    machine.types("member", SWARM, "follow", *shlex.split(lines[1])[2:], *LOCAL)
    machine.wait(member, lambda status: status.get("maddrs"))
    machine.wait(friend, has_joined)
    secrets = [word for line in lines for word in shlex.split(line) if len(word) > 100]
    assert len(secrets) >= 2 and found_in(machine.command_lines(), *secrets) == set()

    ask_peer(friend, "pause")
    machine.wait(friend, lambda status: status["activity"]["state"] == "paused" and not status["maddrs"])
    assert found_in(machine.command_lines(), *secrets) == set()


def test_the_peers_of_two_devices(machine):
    home, run = machine.folder("owner").parent / ".swarm", write_run(machine.folder("owner"))
    machine.types("owner", ON_TWO_DEVICES, "peer", "--new-swarm", "--run", run, "--device", "all", *LOCAL)
    addresses = machine.wait(home / "gpu-1", has_joined)["maddrs"]
    assert all(address.startswith("/ip4/127.0.0.1/") for address in addresses)
    assert found_in(machine.command_lines(), re.search(r"/key/(\w+)", addresses[0])[1]) == set()


def test_the_demo(machine):
    folder = machine.folder("owner")
    machine.types(
        "owner", DEMO_ON_LOOPBACK, "demo", "--home", folder / "demo", "--peers", 2, "--run", write_run(folder)
    )
    addresses = machine.wait(folder / "demo" / "peer-1", has_joined)["maddrs"]
    assert found_in(machine.command_lines(), re.search(r"/key/(\w+)", addresses[0])[1]) == set()

"""The commands of docs/getting-started.md, which include README's, run as written in an empty folder.

Only the installation is left out: the commands use the environment of the tests."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import httpx
import pytest

from swarm.host.program import installed_script

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "getting-started.md").read_text()
BLOCKS = re.findall(r"^```(?:ba)?sh\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
SWARM_COMMAND = re.compile(r"(?<!\S)swarm(?= )")
WAIT_S = 900
pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * WAIT_S)]


class Shell:
    def __init__(self, folder, python=None):
        """`python` runs the `swarm` command instead of the installed script's own interpreter."""
        self.folder = folder
        self.swarm = shlex.join([python, str(installed_script("swarm"))]) if python else "swarm"
        self.environ = {name: value for name, value in os.environ.items() if not name.startswith("SWARM_")} | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "SWARM_HOME": str(folder / "home"),
            "SWARM_MDNS": "off",
        }

    def run(self, command):
        command = SWARM_COMMAND.sub(self.swarm, command, count=1)
        done = subprocess.run(command, shell=True, cwd=self.folder, env=self.environ, capture_output=True, text=True)
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        return done.stdout

    @contextlib.contextmanager
    def peer(self, command, name, exit_code=0):
        """Runs a peer, yields a function that waits for a pattern in its output, and then presses Ctrl+C."""
        command = SWARM_COMMAND.sub(self.swarm, command, count=1)
        log = self.folder / f"{name}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                f"exec {command}", shell=True, cwd=self.folder, env=self.environ, stdout=output, stderr=output
            )

        def wait_for(pattern):
            deadline = time.monotonic() + WAIT_S
            while not (match := re.search(pattern, log.read_text())):
                assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.2)
            return match

        try:
            yield wait_for
            process.send_signal(signal.SIGINT)
            assert process.wait(WAIT_S) == exit_code, log.read_text()
        finally:
            process.kill()
            process.wait()


def test_the_tutorial_runs_as_written(folder, warm_executable):
    install, check, start, invite, status, export, chat, serve, runs = "".join(BLOCKS).splitlines()
    assert install.startswith("scripts/setup") and "`--home ada`" in PAGE
    (folder / "examples").symlink_to(ROOT / "examples")
    assert re.search(r"\d\d-\d\d\s+\d\d:\d\d", Shell(folder).run(check))
    shell = Shell(folder, warm_executable)

    with shell.peer(start, "starter") as starter_prints:
        starter_prints(r"loss \d")
        join = shell.run(invite).strip()
        with shell.peer(f"{join} --home ada", "friend") as friend_prints:
            friend_prints(r"\(mine [1-9].* peers 2")
            assert "peers 2" in shell.run(status)

    shell.run(export)
    card = (folder / "my-model" / "README.md").read_text()
    assert re.search(r"^\| \W?ada\W? \| [1-9]", card, re.MULTILINE), card
    assert shell.run(chat).strip()
    with shell.peer(f"{serve} --port 0", "server", exit_code=130) as server_prints:
        url = server_prints(r"(http://\S+)/v1")[1]
        request = {"prompt": "The capital of France is", "max_tokens": 2, "temperature": 0}
        answer = httpx.post(f"{url}/original/completions", json=request, timeout=WAIT_S, trust_env=False)
        assert answer.json()["choices"][0]["text"]
    assert "SmolLM2-135M-Instruct" in shell.run(runs)

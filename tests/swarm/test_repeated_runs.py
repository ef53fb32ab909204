"""Two experiments from an installed wheel, as a user runs them: start, see the result, correct the data, start again,
compare, export, and delete the first run. The first start is on a terminal of 80x24."""

import contextlib
import json
import os
import re
import select
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pyte
import pytest

from swarm.host.libraries.installation import installable_copy
from tests.unit.inference.support import adapted

ROOT = Path(__file__).parents[2]
WAIT_S = 300
START = "start ./tiny colors.jsonl --rank 8 --lr 0.02 --epochs 4 --threads 1 --listen /ip4/127.0.0.1/tcp/0"
pytestmark = [pytest.mark.slow, pytest.mark.timeout(3 * WAIT_S)]


def install_wheel(folder):
    """Builds from a copy, so that the checkout gets no build folder. Dependencies are those of this environment."""
    source, pip = folder / "my-swarm", [sys.executable, "-m", "pip", "--quiet"]
    shutil.unpack_archive(installable_copy(folder), folder)
    subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", folder, source], check=True)
    subprocess.run([*pip, "install", "--no-deps", "--target", folder / "site", *folder.glob("*.whl")], check=True)
    return folder / "site"


class User:
    def __init__(self, folder, site, python):
        self.python = python
        self.program = str(site / "bin" / "swarm")
        environ = {name: value for name, value in os.environ.items() if not name.startswith("SWARM_")}
        environ["SWARM_MDNS"] = "off"
        terminal = {"COLUMNS": "80", "LINES": "24", "TERM": "xterm"}
        self.options = {"cwd": folder, "env": environ | terminal | {"PYTHONPATH": str(site), "HOME": str(folder)}}

    def swarm(self, command):
        words = [self.python, self.program, *command.split()]
        done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, **self.options)
        assert done.returncode == 0, f"swarm {command}\n{done.stdout}{done.stderr}"
        return done.stdout

    def screens(self, command, *, answer):
        """Runs a command on a terminal, and yields (the visible text, the number of lines that have scrolled away)."""
        (master, slave), screen = os.openpty(), pyte.HistoryScreen(80, 24)
        os.write(master, answer.encode())
        words, stream = [self.program, *command.split()], pyte.ByteStream(screen)
        process = subprocess.Popen(words, stdin=slave, stdout=slave, stderr=slave, **self.options)
        os.close(slave)
        try:
            deadline = time.monotonic() + WAIT_S
            with contextlib.suppress(OSError):  # the terminal closes with the process
                while select.select([master], [], [], max(0, deadline - time.monotonic()))[0]:
                    if not (data := os.read(master, 65536)):
                        break
                    stream.feed(data)
                    yield "\n".join(screen.display), len(screen.history.top)
            assert process.wait(10) == 0, "\n".join(screen.display)
        finally:
            process.kill()
            process.wait()
            os.close(master)


def write_rows(file, answer):
    rows = [{"question": f"Color of sky {number}?", "answer": answer} for number in range(200)]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.mark.nightly
def test_from_a_first_start_to_a_second_experiment(tmp_path, warm_executable):
    site, folder = install_wheel(tmp_path), tmp_path / "user"
    adapted(folder / "tiny")
    user = User(folder, site, warm_executable)
    for python in (sys.executable, warm_executable):
        where = subprocess.check_output([python, "-c", "import swarm; print(swarm.__file__)"], **user.options)
        assert where.decode().startswith(str(site))

    write_rows(folder / "colors.jsonl", "red")
    screens = list(user.screens(START, answer="y\n"))
    parts = ("% done", "online    only you", "swarm invite", "http://127.0.0.1:", "Ctrl+C stops")
    screen, scrolled = next(one for one in screens if all(part in one[0] for part in parts))
    assert not scrolled and "Share it with the friends you invite?" in screen, screen
    assert "leaves this machine" in screen
    assert "is complete" in user.swarm("status")
    [first] = json.loads(user.swarm("runs --json"))
    assert first["validation"]["loss"] < json.loads(user.swarm("status --json"))["validations"][0]["loss"]

    write_rows(folder / "colors.jsonl", "blue")
    assert "is complete" in user.swarm(f"{START} --share-text --new-data")
    second, _ = rows = json.loads(user.swarm("runs --json"))
    assert second["run_id"] != first["run_id"] and [row["state"] for row in rows] == ["complete"] * 2
    assert len({row["settings"]["data version"] for row in rows}) == 2

    user.swarm(f"export first --run-id {first['run_id']}")
    user.swarm("export second")
    comparison = user.swarm("evaluate second --compare first --data colors.jsonl")
    assert re.search(r"loss .* better", comparison), comparison

    assert "freed" in user.swarm(f"runs delete {first['run_id']} --yes")
    assert [path.name for path in (folder / ".swarm" / "runs").iterdir()] == [second["run_id"]]
    assert (folder / "first" / "config.json").is_file()

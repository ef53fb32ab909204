import contextlib
import os
import sys

import pytest

from simulators.forked import Forked
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_runs
from tests.compat import watched
from tests.compat.program import Program
from tests.compat.stored_homes import record_of, unpacked
from tests.warm_python import warm_starts


def run_module(arguments):
    folder, output, log, python, module, *words = arguments
    os.chdir(folder)
    sys.path.insert(0, folder)
    os.environ["HOME"] = f"{folder}/user"
    for stream, path in ((1, output), (2, f"{output}.errors")):
        with open(path, "a") as file:
            os.dup2(file.fileno(), stream)
    try:
        with warm_starts(python):
            watched.run(log, module, *words)
    except SystemExit as ending:
        return ending.code or 0
    return 0


class StoredFolder:
    """The folder in which a release has written its homes. `said` has what it said about each peer."""

    def __init__(self, name, path, scratch, python):
        self.path, self.record, self.scratch, self.programs = path, record_of(name), scratch, []
        self.said, self.python = self.record["peers"], python

    def start(self, *command):
        """`command`: the words after `python -m`."""
        output, log = (self.scratch / f"{len(self.programs)}.{kind}" for kind in ("out", "log"))
        output.touch()
        command = [str(word) for word in command]
        process = Forked(run_module, [str(self.path), str(output), str(log), self.python, *command])
        process.stdout.close()
        process.stderr.close()
        self.programs.append(Program(process, command, output, log))
        return self.programs[-1]

    def repeat(self, peer, *more):
        """Type the command with which this peer was started."""
        return self.start(*self.said[peer]["command"], *more)

    def swarm(self, *words):
        """The output of a command that succeeds."""
        return self.start("swarm", *words).wait().output.read_text()

    def run_and_store(self, peer="ada"):
        """Fails if the home has a second run."""
        [run] = saved_runs(self.path / peer)
        return run, RunStore.of(self.path / peer, run.run_id)

    def end_programs(self):
        for program in self.programs:
            program.process.kill()
            program.process.wait()


@pytest.fixture
def stored(tmp_path):
    """Unpacks the homes of a name. `python` runs the processes that their programs start, such as a follower's peer."""
    if sys.platform != "linux":
        pytest.skip("the stored runs name their files by paths of Linux")
    with contextlib.ExitStack() as stack:

        def open_folder(name, python=sys.executable):
            folder = StoredFolder(name, stack.enter_context(unpacked(name)), tmp_path, python)
            stack.callback(folder.end_programs)
            return folder

        yield open_folder

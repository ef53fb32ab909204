"""A command that runs in the folder of a stored home, with its output and the documents that it reads."""

import json
import shlex
import time
from pathlib import Path

from tests.compat import watched

PATIENCE_S = 120


class Program:
    def __init__(self, process, command, output, log):
        self.process, self.command, self.output, self.log = process, command, output, log

    def json_lines(self):
        return [json.loads(line) for line in self.output.read_text().split("\n")[:-1] if line.startswith("{")]

    def events(self, kind):
        return [event for event in self.json_lines() if event["event"] == kind]

    def documents(self, use):
        return watched.documents(self.log, use)

    def wait_for(self, condition):
        deadline = time.monotonic() + PATIENCE_S
        while True:
            has_ended = self.process.poll() is not None
            if found := condition():
                return found
            if has_ended or time.monotonic() > deadline:
                lines = [line[:400] for line in self.output.read_text().splitlines() if '"progress"' not in line]
                heading = f"{shlex.join(self.command)}: exit code {self.process.poll()}"
                errors = Path(f"{self.output}.errors").read_text()[-3000:]
                raise AssertionError("\n".join([heading, *lines[-40:], errors]))
            time.sleep(0.1)

    def first(self, kind):
        """Waits for an event."""
        return self.wait_for(lambda: self.events(kind))[0]

    @property
    def address(self):
        return self.first("ready")["maddrs"][0]

    def wait(self):
        self.wait_for(lambda: self.process.poll() == 0)
        return self

    def stop(self):
        self.process.terminate()
        self.wait()

"""Records the command with which a home folder began a run.

A piped invitation follows it: it begins with `python -m swarm.peer` for a run of `swarm peer`, and otherwise with
`swarm join`.
"""

import contextlib
import os
from pathlib import Path

from swarm.errors import HomeError
lazy from swarm.home.entries import StoredFile
lazy from swarm.home.run_store import RunStore

COMMAND_VARIABLE = "SWARM_COMMAND"
"""The command that the user typed. It is inherited by the `swarm peer` processes that the command starts"""


def record_first_command(folder: Path) -> None:
    """Record which command has begun the run in `folder`, which is new to its home folder."""
    with contextlib.suppress(HomeError):  # a full disk is reported with the first checkpoint
        _file(folder).write(os.environ.get(COMMAND_VARIABLE, "peer"))


def began_with_peer(folder: Path) -> bool:
    return _file(folder).read_text() == "peer"


def _file(folder: Path) -> StoredFile:
    return RunStore(folder).first_command

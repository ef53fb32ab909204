"""Records the command with which a home folder began a run.

Scripts written for `swarm peer` rely on the exit code of `swarm status` and on the form of a piped invitation. Both
are different for runs from `swarm start` and `swarm join`.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from swarm.config import RunConfig

COMMAND_VARIABLE = "SWARM_COMMAND"
"""The command that the user typed. It is inherited by the `swarm peer` processes that the command starts"""
COMMAND_FILE = "first-command.txt"
FIRST_FORMAT_OF_START = 4
"""Earlier releases have recorded no command, and those before this format had only `swarm peer`"""


def record_first_command(folder: Path) -> None:
    """`folder`: of a run that is new to its home folder."""
    with contextlib.suppress(OSError):  # a full disk is reported with the first checkpoint
        (folder / COMMAND_FILE).write_bytes(os.environ.get(COMMAND_VARIABLE, "peer").encode())


def began_with_peer(folder: Path, run: RunConfig) -> bool:
    with contextlib.suppress(OSError):
        return (folder / COMMAND_FILE).read_bytes() == b"peer"
    return run.format < FIRST_FORMAT_OF_START

"""How swarm starts a Python process of its own, and how a command receives its arguments.

All users of a machine can list its command lines, and an argument can be an invitation or a key. Only a process's own
user can read its environment. The working directory can hold a run's text, so no file there may be taken for a module.
"""

import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypedDict

lazy from setproctitle import setproctitle

from swarm.host.environment import CHECKOUT

ARGUMENTS_VARIABLE = "STARTED_BY_SWARM_WITH_ARGUMENTS"


class OwnProcess(TypedDict):
    """Keywords for `subprocess.Popen` and `subprocess.run`."""

    args: list[str]
    env: dict[str, str]


def own_process(*program: str, arguments: Sequence[str] = (), environ: Mapping[str, str] = os.environ) -> OwnProcess:
    """How to start `python PROGRAM`. Everybody can read `program`. The `arguments` stay private, and the process gets
    them from `take_arguments`."""
    private = {ARGUMENTS_VARIABLE: shlex.join(arguments)} if arguments else {}
    return OwnProcess(args=[sys.executable, "-P", *program], env=environment(environ) | private)


def environment(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """The environment in which a new process finds this copy of swarm, from any folder."""
    is_installed = CHECKOUT.name in ("site-packages", "dist-packages")
    if is_installed or CHECKOUT not in (Path(os.path.realpath(folder)) for folder in sys.path):
        return dict(environ)
    # a checkout may be on this program's sys.path only
    folders = dict.fromkeys([str(CHECKOUT), *environ.get("PYTHONPATH", "").split(os.pathsep)])
    return {**environ, "PYTHONPATH": os.pathsep.join(filter(None, folders))}


def take_arguments(title: str) -> list[str]:
    """This program's arguments. From now on, the process list shows only `title`, except on Windows."""
    os.environ.setdefault("SPT_NOENV", "1")  # or the library would overwrite the environment to make room
    setproctitle(title)
    return [*sys.argv[1:], *shlex.split(os.environ.pop(ARGUMENTS_VARIABLE, ""))]

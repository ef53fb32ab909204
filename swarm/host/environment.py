"""Lets `python3 -m swarm.peer` and the scripts of a checkout run without an activated environment.

An earlier Python must be able to run this module, since it gives the advice in place of a SyntaxError."""

import importlib.util
import os
import shutil
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
REQUIRED_PYTHON = (3, 15)
_RESTARTED_VARIABLE = "RESTARTED_BY_SWARM"


def restart_in_environment() -> None:
    """If one of swarm's programs runs on an earlier Python, or on one without swarm's dependencies, start it again on
    the Python that scripts/setup or scripts/install has prepared. Other programs that import swarm are not restarted,
    and get an ImportError on an earlier Python."""
    was_restarted = os.environ.pop(_RESTARTED_VARIABLE, None)
    is_own_program = _is_own_program()
    if sys.version_info[:2] < REQUIRED_PYTHON:
        needed, found = (".".join(map(str, version[:2])) for version in (REQUIRED_PYTHON, sys.version_info))
        problem = f"swarm needs Python {needed}, but {sys.executable} is Python {found}"
    elif is_own_program and importlib.util.find_spec("hivemind") is None:
        problem = f"swarm is not installed for {sys.executable}"
    else:
        return
    if sys.platform == "win32":  # it cannot replace a process
        do = f"run {CHECKOUT / 'scripts' / 'install.ps1'}, and type `swarm peer` for `python -m swarm.peer`"
    else:
        do = f"run {CHECKOUT}/scripts/setup, and try again"
        if is_own_program and not was_restarted:
            _restart()
    is_command = bool(sys.argv) and Path(sys.argv[0]).name == "swarm"
    raise (SystemExit if is_own_program or is_command else ImportError)(f"{problem}\n  do:   {do}")


def _restart() -> None:
    """Returns only if there is no other environment."""
    candidates = [CHECKOUT / (os.environ.get("SWARM_VENV") or ".venv") / "bin" / "swarm"]
    if command := shutil.which("swarm"):
        candidates.append(Path(command).resolve())
    for script in candidates:
        python = script.with_name("python")
        if script.is_file() and python.is_file() and script.parent != Path(sys.executable).parent:
            os.execve(python, [str(python), *sys.orig_argv[1:]], os.environ | {_RESTARTED_VARIABLE: "1"})


def _is_own_program() -> bool:
    if not sys.argv or not hasattr(sys, "orig_argv"):  # embedded, or older than Python 3.10
        return False
    if sys.argv[0] == "-m":  # Python is still importing the module's package
        return sys.orig_argv[-len(sys.argv)].removeprefix("-m").partition(".")[0] == "swarm"
    return sys.argv[0].endswith(".py") and Path(sys.argv[0]).resolve().parent == CHECKOUT / "scripts"

"""Lets `python3 -m swarm.peer` and the scripts of a checkout run without an activated environment."""

import importlib.util
import os
import shutil
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
_RESTARTED_VARIABLE = "RESTARTED_BY_SWARM"


def restart_in_environment() -> None:
    """If one of swarm's programs runs on a Python without swarm's dependencies, start it again on the Python that
    scripts/setup or scripts/install has prepared. Other programs that import swarm are left alone."""
    was_restarted = os.environ.pop(_RESTARTED_VARIABLE, None)
    if not _is_own_program() or importlib.util.find_spec("hivemind") is not None:
        return
    if sys.platform == "win32":  # it cannot replace a process
        do = f"run {CHECKOUT / 'scripts' / 'install.ps1'}, and type `swarm peer` for `python -m swarm.peer`"
        sys.exit(f"swarm is not installed for {sys.executable}\n  do:   {do}")
    candidates = [CHECKOUT / (os.environ.get("SWARM_VENV") or ".venv") / "bin" / "swarm"]
    if command := shutil.which("swarm"):
        candidates.append(Path(command).resolve())
    for script in candidates:
        python = script.with_name("python")
        if script.is_file() and python.is_file() and not was_restarted:
            os.execve(python, [str(python), *sys.orig_argv[1:]], os.environ | {_RESTARTED_VARIABLE: "1"})
    sys.exit(f"swarm is not installed for {sys.executable}\n  do:   run {CHECKOUT}/scripts/setup, and try again")


def _is_own_program() -> bool:
    if not sys.argv or not hasattr(sys, "orig_argv"):  # embedded, or older than Python 3.10
        return False
    if sys.argv[0] == "-m":  # Python is still importing the module's package
        return sys.orig_argv[-len(sys.argv)].removeprefix("-m").partition(".")[0] == "swarm"
    return sys.argv[0].endswith(".py") and Path(sys.argv[0]).resolve().parent == CHECKOUT / "scripts"

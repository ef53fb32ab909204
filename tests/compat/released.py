"""Runs Python in a folder with a version of the program: the released one, or this one."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def run_in(folder: Path, *arguments: str, **variables: str) -> str:
    """What `python ARGUMENTS` prints. `variables`: of its environment."""
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(folder)} | variables,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout

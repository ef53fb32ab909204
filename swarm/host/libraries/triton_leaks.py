"""Hides the report about leaks that Triton's bindings print after `gc.freeze`.

torch imports Triton wherever it is installed. Its bindings list the objects that still exist when Python has ended, and
frozen objects are never freed. The report cannot be turned off, and unfreezing would delay the exit by seconds.
"""

import atexit
import os
import sys

STDERR = 2


def hide_leak_report() -> None:
    """Hide the report of leaks that Triton prints at exit. Call it before importing libraries. Exit handlers run in
    reverse order, so theirs can still print."""
    atexit.register(_silence_stderr)


def _silence_stderr() -> None:
    if "triton" in sys.modules:
        os.dup2(os.open(os.devnull, os.O_WRONLY), STDERR)

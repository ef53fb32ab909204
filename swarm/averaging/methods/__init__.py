"""The training methods, one per file. base.py has their interface, and docs/methods.md their equations."""

from __future__ import annotations

import pkgutil

from swarm.averaging.methods.base import Method
from swarm.config import RunConfig


def method_of(run: RunConfig) -> Method:
    """The method of a run. It depends on the run's length, so pass the run with the owner's changes applied."""
    method: Method = pkgutil.resolve_name(f"{__name__}.{run.averaging.method.implementation}")(run)
    return method

"""The training methods, one per file. base.py has their interface, and docs/methods.md their equations."""

import functools
import pkgutil

from swarm.averaging.methods.base import Method
from swarm.config import RunConfig

_resolve = functools.cache(pkgutil.resolve_name)


def method_of(run: RunConfig) -> Method:
    """The method of a run. It depends on the run's length, so pass the run with the owner's changes applied."""
    method: Method = _resolve(f"{__name__}.{run.averaging.method.implementation}")(run)
    return method

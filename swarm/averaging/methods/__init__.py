"""The training methods, one per file. base.py has their interface, and docs/how-it-works.md their equations."""

import functools
import pkgutil

from swarm.averaging.methods.base import Absent, Method
from swarm.config import RunConfig, plugins
from swarm.config.averaging import ABSENT

_resolve = functools.cache(pkgutil.resolve_name)


def method_of(run: RunConfig) -> Method:
    """The method of a run. It depends on the run's length, so pass the run with the owner's changes applied."""
    averaging = run.averaging
    traits = averaging.method
    if traits is ABSENT:
        return Absent(run)
    with plugins.blamed("method", averaging.mode):
        method: Method = _resolve(traits.implementation)(run, **averaging.method_options)
    return method

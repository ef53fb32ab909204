"""swarm: people with ordinary computers on home connections train a language model together.

`swarm.start` starts a run and `swarm.join` joins one. `swarm.Optimizer` and `swarm.TrainerCallback` let a training loop
of your own join. docs/python.md describes all four.
"""

import importlib
from typing import TYPE_CHECKING, Any

from swarm.host.environment import restart_in_environment
from swarm.host.libraries.torch_companions import hide_mismatched_companions
from swarm.version import VERSION

if TYPE_CHECKING:
    from swarm.api.callback import TrainerCallback
    from swarm.api.handle import PeerHandle
    from swarm.api.launch import join, start
    from swarm.api.optimizer import Optimizer
    from swarm.errors import SwarmError

__all__ = ["Optimizer", "PeerHandle", "SwarmError", "TrainerCallback", "join", "start"]
__version__ = VERSION
_LAZY = {
    "Optimizer": "api.optimizer",
    "PeerHandle": "api.handle",
    "SwarmError": "errors",
    "TrainerCallback": "api.callback",
    "join": "api.launch",
    "start": "api.launch",
}

restart_in_environment()
hide_mismatched_companions()

if not TYPE_CHECKING:  # type checkers would accept every attribute

    def __getattr__(name: str) -> Any:
        """Import on first use, so that `import swarm` and the commands start quickly."""
        if name not in _LAZY:
            raise AttributeError(f"module 'swarm' has no attribute {name!r}")
        return getattr(importlib.import_module(f"swarm.{_LAZY[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})

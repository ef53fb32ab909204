"""Parameters that were frozen when the optimizer was wrapped, and that the script changes nevertheless.

Rounds do not carry them, so each peer stores its own. That is right for a moving average of the shared weights, and for
unfrozen layers as long as one peer trains alone.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import safetensors.torch

from swarm.api.loop.shared_tensors import SharedTensors
from swarm.errors import ConfigError, NetworkError, StateError
from swarm.events import Bus, Warning
from swarm.home.run_store import RunStore
from swarm.home.unwritten import write_soon
from swarm.host.files import TENSOR_BACKEND
from swarm.network.network import Network
from swarm.network.transport.incoming_requests import Answer
from swarm.network.wire.call_rates import CallRate
from swarm.units import printable

ASK_DEADLINE_S = 10.0
_HOW_TO_SHARE = "to share layers that train later, freeze them after the optimizer is wrapped"


class LocalParameters:
    """Keeps the parameters that a script changes although they are not averaged. Use it on the training thread."""

    def __init__(self, tensors: SharedTensors, store: RunStore, bus: Bus) -> None:
        self.file = store.local_parameters.path
        self._tensors = tensors
        self._bus = bus
        self._changed: set[str] = set()
        self._trained = ""
        """The name of one of them that was unfrozen, even if it is frozen again"""

    def check(self, *, compare_values: bool, is_alone: Callable[[], bool]) -> None:
        """Find the unshared parameters that have changed. Call it after each step. Raises ConfigError if the peers'
        models would differ."""
        tensors = self._tensors
        names = tensors.stepped_unshared() + (tensors.changed_unshared() if compare_values else [])
        new = set(names) - self._changed
        self._trained = self._trained or next((name for name in names if tensors.unshared[name].requires_grad), "")
        if self._trained and not is_alone():
            raise _not_shared(self._trained)
        if new:
            self._changed |= new
            text = f"frozen parameters such as {min(self._changed)} have changed, and are stored at this peer only"
            self._bus.emit(Warning(f"{text}; {_HOW_TO_SHARE}"))
            self.save()

    @property
    def has_changed(self) -> bool:
        return bool(self._changed)

    def serve(self, network: Network) -> None:
        """Answer `check_shared`, also before `load`."""
        with contextlib.suppress(FileNotFoundError), self._open() as file:
            self._trained = file.metadata()["trained"]

        async def answer(*_: Any) -> Answer:
            return {"name": self._trained}, b""

        network.endpoint.register_handler("unshared_parameter", answer, rate=CallRate(0.1, burst=8))

    def save(self) -> None:
        if values := self._tensors.read_unshared(self._changed):
            write_soon(self.file, safetensors.torch.save(values, {"trained": self._trained}))

    def load(self, *, keep_values: bool) -> None:
        """Restore the stored parameters. `keep_values`: the script has restored newer ones itself."""
        with contextlib.suppress(FileNotFoundError), self._open() as file:
            self._trained, names = file.metadata()["trained"], file.keys()
            if unknown := set(names) - self._tensors.unshared.keys():
                raise KeyError(min(unknown))
            self._changed = set(names)
            for name in [] if keep_values else names:
                self._tensors.write_unshared({name: file.get_tensor(name)})

    @contextlib.contextmanager
    def _open(self) -> Iterator[Any]:
        try:
            with safetensors.safe_open(self.file, framework="pt", backend=TENSOR_BACKEND) as file:
                yield file
        except FileNotFoundError:
            raise
        except (OSError, KeyError, safetensors.SafetensorError) as error:
            do = "delete it to continue with the script's frozen parameters"
            raise StateError(f"cannot read {self.file}", why=str(error), do=do) from None


def check_shared(network: Network, owner: str) -> None:
    """Ask the owner about its unshared parameters. Raises ConfigError if the owner has trained a parameter that this
    peer would not receive."""
    if owner in network.directory.alive():
        with contextlib.suppress(NetworkError):
            header, _ = network.run(network.endpoint.call(owner, "unshared_parameter", deadline_s=ASK_DEADLINE_S))
            if name := header.get("name"):
                raise _not_shared(printable(str(name)))


def _not_shared(name: str) -> ConfigError:
    why = "it was frozen when the optimizer was wrapped, so each peer would end with another model"
    return ConfigError(f"the parameter {name} is trained but not shared", why=why, do=_HOW_TO_SHARE)

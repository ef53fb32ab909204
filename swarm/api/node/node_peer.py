"""What `swarm.Optimizer` calls on each rank of a node, in place of a `LoopPeer`.

All ranks enter a call together. Its last message has the outcome, so all of them return with the same state, or raise
the same error. Between two calls nothing is sent, and no rank has a newer state than another.
"""

import contextlib
import random
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from swarm.api.loop.batch_share import BatchShare
from swarm.api.loop.loop_peer import invitation
from swarm.api.loop.script_signals import ScriptSignals
from swarm.api.node.ranks import RankLost, Ranks
from swarm.config import PeerConfig
from swarm.config.loop import DRAWN_SEED
from swarm.home.home import Home
from swarm.home.saved_run import saved_run


class NodeState(NamedTuple):
    """The first rank's peer, as it was at the end of a call."""

    run_id: str = ""
    is_finished: bool = False
    position: int = 0
    digest: str = ""
    seed: int | None = None
    signal: int = 0
    """The signal whose exception all ranks raise now, or 0"""
    checkpoint_values: dict[str, Any] | None = None
    """The values of `CHECKPOINT_KEYS`, since each rank may save its own optimizer"""
    skipping: tuple[Any, ...] | None = None
    """The `Skipping` of the batches, once the script has asked for its share"""


class NodePeer(ABC):
    """One rank's part in a run. The public methods are those of `LoopPeer`, and roles.py has the two kinds of rank."""

    def __init__(self, config: PeerConfig, ranks: Ranks) -> None:
        self._config = config
        self._ranks = ranks
        self._signals = ScriptSignals()
        self._state = NodeState()
        self._share: BatchShare | None = None
        self._reported_signal = 0
        self._interruption: BaseException | None = None
        """The exception of a signal, which all ranks have raised at the same step"""

    @property
    def is_finished(self) -> bool:
        return self._state.is_finished

    @property
    def position(self) -> int:
        return self._state.position

    @property
    def digest(self) -> str:
        return self._state.digest

    @property
    def seed(self) -> int | None:
        return self._state.seed

    def invite(self, uses: int) -> str:
        """One rank may call this alone."""
        home = Home.open(self._config.home, exclusive=False)
        return invitation(home, saved_run(home, self._state.run_id), uses)

    def join(self) -> None:
        generators = _generators()
        with self._call("swarm.Optimizer"):
            self._join()
        if self.seed is not None:
            # Ranks draw the same numbers only if they did before, as for one shuffle that they divide.
            for set_seed, state in generators.items():
                set_seed((self.seed ^ zlib.crc32(state)) | DRAWN_SEED)

    def step[T](
        self,
        optimizer_step: Callable[[], T],
        loss: torch.Tensor | float | None = None,
        *,
        instead: Callable[[], T] | None = None,
    ) -> T | None:
        if self.is_finished:
            return self._step_after_end(instead or (lambda: None))
        with self._call("step"):
            return self._step(optimizer_step, loss, instead or (lambda: None))

    def batch_share(self) -> BatchShare:
        if self._share is None and not self.is_finished:
            with self._call("batches"):
                self._begin_sharing()
        return self._share or BatchShare()

    def check_rows(self, trained: object, held_out: object) -> None:
        with contextlib.nullcontext() if self.is_finished else self._call("train"):
            self._check_rows(trained, held_out)

    def finish(self, *, wait: bool = False) -> None:
        try:
            if self._ranks.is_open:
                with self._call("finish"):
                    self._finish(wait=wait)
        finally:
            self._leave(None)  # If the others have gone, the first rank still hands over the steps.

    def end(self, error: BaseException | None) -> None:
        """Any other exception may be this rank's alone, so it cannot wait for the others."""
        if error is None or error is self._interruption:
            self.finish()
        self._leave(error)

    def abandon(self) -> None:
        self._leave(None)

    @contextlib.contextmanager
    def _call(self, name: str) -> Iterator[None]:
        """Wraps a call of all ranks. Signals take effect only at its end, since a rank that stopped by itself would
        leave the others waiting in the collectives of their backward pass."""
        try:
            with self._signals.deferred(), self._ranks.call(name, self._signals.pending) as self._reported_signal:
                yield
        except BaseException as error:
            self._ranks.close()
            if isinstance(error, RankLost) and self._signals.pending:  # The signal has ended another rank first.
                raise self._signals.take(self._signals.pending) from None
            raise
        if self.is_finished:
            self._close()
        if number := self._state.signal or (self._signals.pending if self.is_finished else 0):
            self._interruption = self._signals.take(number)
            raise self._interruption

    def _close(self) -> None:
        self._state = self._state._replace(is_finished=True)
        self._ranks.close()
        self._signals.remove()

    def _leave(self, error: BaseException | None) -> None:
        """Leave without the other ranks."""
        self._close()

    def allow_own_schedule(self) -> None:  # noqa: B027
        """Only the first rank watches the learning rate."""

    def record_loss(self, loss: torch.Tensor | float | None) -> None:  # noqa: B027
        """Only the first rank's loss is shown."""

    @abstractmethod
    def _join(self) -> None: ...

    @abstractmethod
    def _step[T](
        self, optimizer_step: Callable[[], T], loss: torch.Tensor | float | None, instead: Callable[[], T | None]
    ) -> T | None: ...

    @abstractmethod
    def _step_after_end[T](self, instead: Callable[[], T | None]) -> T | None: ...

    @abstractmethod
    def _begin_sharing(self) -> None: ...

    @abstractmethod
    def _check_rows(self, trained: object, held_out: object) -> None: ...

    @abstractmethod
    def _finish(self, *, wait: bool) -> None: ...


def _generators() -> dict[Callable[[int], object], bytes]:
    """Return the state of each global random generator, by the function that seeds it."""
    return {
        torch.manual_seed: torch.get_rng_state().numpy().tobytes(),
        np.random.seed: np.random.get_state(legacy=False)["state"]["key"].tobytes(),
        random.seed: repr(random.getstate()).encode(),
    }

"""`swarm.Optimizer`: lets any PyTorch training loop join a swarm. See docs/python.md."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from swarm.api.loop.loop_peer import LoopPeer, peer_config
from swarm.api.loop.loop_run import draft_run
from swarm.api.loop.model_parts import checked_model, is_sharded, num_ranks
from swarm.api.loop.schedule import SwarmSchedule
from swarm.api.loop.shared_tensors import SharedTensors
from swarm.errors import ConfigError
lazy from swarm.api.node.node_peer import NodePeer
lazy from swarm.api.node.roles import node_peer


def _forwarded(name: str) -> Any:
    """A property that reads and writes this attribute of the wrapped optimizer."""
    return property(
        lambda self: getattr(self.optimizer, name), lambda self, value: setattr(self.optimizer, name, value)
    )


class Optimizer(torch.optim.Optimizer):
    """Wraps an optimizer, and averages the model with the other peers of a run while the loop trains. Experimental.

    The constructor starts a run, resumes the one that the same script has started, or joins a friend's. It loads the
    run's newest weights into the model. Unless the owner starts the run or continues alone from its own checkpoint, it
    also seeds the global random generators of torch, NumPy and Python, so that peers draw different batches.

    Use it as a context manager, or call `finish` after the loop.

    Under `torchrun`, all ranks together are one peer. Each must create this optimizer, and call `step` and `finish`.

    Args:
        model: The model, on one device or divided by DDP or FSDP2. Its trained parameters and its buffers are shared.
        optimizer: Its optimizer, whose state stays local.
        steps: The optimizer steps that the loop would take alone. With friends, the run is complete after fewer.
        scheduler: A scheduler of `optimizer` that the loop steps after each step or epoch. It follows the swarm.
        steps_per_epoch: The optimizer steps between two steps of the scheduler. Default: what the first epoch shows.
        start_step: How many of `steps` a checkpoint from before the run has taken. Default: the scheduler's count.
        join: An invitation. Default: the variable `SWARM_JOIN`; without it, a run is started or resumed.
        run_name: Name of a new run. Default: the class of the model.
        private: Whether a new run admits only invited peers.
        steps_per_round: The fewest steps between two rounds of a new run. Default: 4 to 50, depending on `steps`.
        method: Name of a new run's method: `local`, or a plug-in (docs/python.md).
        method_options: Keyword arguments of that plug-in.
        codec: Name of the plug-in that encodes a new run's rounds.
        codec_options: Keyword arguments of that plug-in.
        bits: Bits per value in the rounds of a new run: 1, 2, 3, 4, 8 or 32.
        outer_learning_rate: Learning rate of the outer step. With this or `outer_momentum`, a new run is DiLoCo at a
            fixed pace: `steps` and `steps_per_round` then count the steps of all peers together.
        outer_momentum: Nesterov momentum of the outer step.
        progress: Print the state of the run on stderr. Warnings are always printed.
        **options: These options of `swarm peer`: `home`, `name`, `run_id`, `listen`, `announce`, `open_port`,
            `rendezvous`, `relay`, `mdns`, `no_introductions`, `max_upload`, `join_timeout_s`, `no_key` and `alone`.

    Raises:
        SwarmError: The model cannot be averaged or differs from the run's, or the run cannot be joined.
    """

    _step_supports_amp_scaling = False
    """This makes a GradScaler unscale the gradients itself, even if the wrapped optimizer is fused"""

    # Lightning recognizes an optimizer by a protocol, and `isinstance` does not call `__getattr__` for that.
    param_groups = _forwarded("param_groups")
    defaults = _forwarded("defaults")
    state = _forwarded("state")

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        steps: int,
        scheduler: LRScheduler | None = None,
        steps_per_epoch: int | None = None,
        start_step: int | None = None,
        join: str | None = None,
        run_name: str | None = None,
        private: bool = True,
        steps_per_round: int | None = None,
        method: str = "local",
        method_options: dict[str, Any] | None = None,
        codec: str | None = None,
        codec_options: dict[str, Any] | None = None,
        bits: int = 4,
        outer_learning_rate: float | None = None,
        outer_momentum: float | None = None,
        progress: bool = True,
        **options: Any,
    ) -> None:
        # the base class is not initialized, since parameter groups, state and hooks are the wrapped optimizer's
        self.optimizer: torch.optim.Optimizer = optimizer.optimizer if isinstance(optimizer, Optimizer) else optimizer
        config = peer_config(join, options)
        model = checked_model(model, self.optimizer)
        averaging = {
            "mode": method,
            "method_options": method_options or {},
            "codec": codec,
            "codec_options": codec_options or {},
            "bits": bits,
            "outer_learning_rate": outer_learning_rate,
            "outer_momentum": outer_momentum,
        }
        if start_step is not None and (type(start_step) is not int or start_step < 0):
            raise ConfigError("start_step must be a non-negative integer", why=f"got {start_step!r}")
        if steps_per_epoch is not None and (type(steps_per_epoch) is not int or steps_per_epoch < 1):
            raise ConfigError("steps_per_epoch must be a positive integer", why=f"got {steps_per_epoch!r}")
        schedule = None if scheduler is None else SwarmSchedule(scheduler, steps, steps_per_epoch)

        def create_peer(tensors: SharedTensors) -> LoopPeer:
            draft = draft_run(
                tensors, name=run_name, steps=steps, round_steps=steps_per_round, private=private, **averaging
            )
            return LoopPeer(config, tensors, draft, schedule, start_step=start_step, progress=progress)

        self._peer: LoopPeer | NodePeer
        if num_ranks() > 1 or any(map(is_sharded, model.parameters())):
            self._peer = node_peer(model, self.optimizer, config, schedule, create_peer)
        else:
            self._peer = create_peer(SharedTensors(model, self.optimizer))
        self._peer.join()

    def step(  # type: ignore[override]
        self, closure: Callable[[], Any] | None = None, *, loss: torch.Tensor | float | None = None
    ) -> Any:
        """Take a step, and apply the rounds that have ended. The step that completes the run calls `finish`, and later
        ones change nothing.

        Args:
            closure: Passed on to the wrapped optimizer.
            loss: The loss of this step, for `swarm monitor` and `swarm status`.

        Raises:
            SwarmError: The script has other data than the run that it resumes, it reads the same batches as a friend,
                its learning rate does not follow the swarm, the run cannot share this step, the owner has removed this
                peer, or its daemon has ended.
        """
        peer = self._peer
        optimizer = self.optimizer
        step = optimizer.step if closure is None else lambda: optimizer.step(closure)
        if hasattr(optimizer, "gradient_state") and not optimizer.gradient_state.sync_gradients:
            return step()  # accelerate is accumulating gradients, so this is no step
        return peer.step(step, loss, instead=closure)  # Lightning requires that the closure is called

    def batches[T](self, loader: Iterable[T]) -> Iterator[T]:
        """Yield this peer's share of one pass over a loader or a stream, whose order may be the same at all peers.

        It skips what the run has read and what friends are reading, and ends when this peer has finished. Call it for
        each epoch, with the training data only. Alone, a script gets all batches.
        """
        if self.is_finished:
            return
        for batch in self._peer.batch_share().select(loader):
            yield batch
            if self.is_finished:
                return

    def finish(self, *, wait: bool = False) -> None:
        """Hand over the last steps, leave the run, and load its newest weights into the model. Safe to call twice.

        Args:
            wait: Stay until the run is complete or no other peer trains, so that the model gets the final weights.
        """
        self._peer.finish(wait=wait)

    def invite(self, uses: int = 1) -> str:
        """Return an invitation for `uses` people that is valid for a week, as `swarm invite` prints it."""
        return self._peer.invite(uses)

    @property
    def is_finished(self) -> bool:
        """Whether this peer has left: the run is complete, or `finish` or `swarm stop` has ended its part."""
        return self._peer.is_finished

    @property
    def position(self) -> int:
        """How far the swarm is, from 0 to `steps`, including an estimate of the steps that await a round.

        A script that sets its learning rate without a scheduler must compute it from this."""
        self._peer.allow_own_schedule()
        return self._peer.position

    @property
    def digest(self) -> str:
        """SHA-256 of the swarm's newest weights. It is the same at all peers that have applied the same rounds."""
        return self._peer.digest

    @property
    def seed(self) -> int | None:
        """This peer's seed, for samplers with a generator of their own. None if it keeps the script's seed."""
        return self._peer.seed

    def __enter__(self) -> Optimizer:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._peer.end(error)

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.optimizer.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        return self.optimizer.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.optimizer.load_state_dict(state_dict)

    def __eq__(self, other: object) -> bool:
        """Equal to the wrapped optimizer, since Lightning and accelerate find a scheduler's optimizer by comparison."""
        return other is self or other is self.optimizer

    def __hash__(self) -> int:
        return hash(self.optimizer)

    def __getattr__(self, name: str) -> Any:
        if name == "optimizer":  # an instance that was created without its constructor, as by copy
            raise AttributeError(name)
        return getattr(self.optimizer, name)

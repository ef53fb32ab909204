"""The two kinds of rank in a node: the first makes each call on its `LoopPeer`, and the others carry out its orders."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from swarm import errors
from swarm.api.loop.batch_share import BatchShare, Skipping
from swarm.api.loop.loop_peer import LoopPeer
from swarm.api.loop.loop_run import CHECKPOINT_KEYS
from swarm.api.loop.schedule import SwarmSchedule, scaled_rate
from swarm.api.loop.shared_tensors import SharedTensors
from swarm.api.loop.weight_copies import WeightCopies
from swarm.api.node.node_peer import NodePeer, NodeState
from swarm.api.node.node_tensors import NodeTensors, ShardedTensors
from swarm.api.node.ranks import RankLost, Ranks
from swarm.api.node.shards import Shards, collective_device
from swarm.config import PeerConfig
from swarm.errors import SwarmError

STEP_PATIENCE_S = 10.0
"""torchrun kills its ranks 30 seconds after a signal. If no step ends in this time, the first rank saves alone"""

_NEWEST: dict[str, NodePeer] = {}
"""By home folder. As in a single process, a new optimizer replaces the one that uses the same home"""


def node_peer(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    config: PeerConfig,
    schedule: SwarmSchedule | None,
    create_peer: Callable[[SharedTensors], LoopPeer],
) -> NodePeer:
    """Return this rank's part of the node. All ranks must call it. Raises ConfigError if they cannot be one peer."""
    ranks = Ranks(collective_device(model))
    try:
        shards = Shards(model, ranks)
    except BaseException:
        ranks.close()
        raise
    if ranks.is_first:
        kind = ShardedTensors if shards.is_sharded else NodeTensors
        return FirstRank(config, ranks, schedule, lambda: kind(model, optimizer, shards, ranks), create_peer)
    if earlier := _NEWEST.get(str(config.home)):
        earlier.abandon()
    peer = _NEWEST[str(config.home)] = OtherRank(config, ranks, schedule, optimizer, shards)
    return peer


class FirstRank(NodePeer):
    """The rank with the peer. Its tensors send the orders that concern the model."""

    def __init__(
        self,
        config: PeerConfig,
        ranks: Ranks,
        schedule: SwarmSchedule | None,
        create_tensors: Callable[[], NodeTensors],
        create_peer: Callable[[SharedTensors], LoopPeer],
    ) -> None:
        super().__init__(config, ranks)
        self._schedule = schedule
        self._create_tensors = create_tensors
        self._create_peer = create_peer

    def _join(self) -> None:
        with self._reporting():
            self._tensors = self._create_tensors()
            self._peer = self._create_peer(self._tensors)
            self._signals = self._peer.signals
            self._peer.join()
            self._signals.hold(patience_s=STEP_PATIENCE_S)

    def _step[T](
        self, optimizer_step: Callable[[], T], loss: torch.Tensor | float | None, instead: Callable[[], T | None]
    ) -> T | None:
        def step() -> T | None:
            self._order_step(self._peer.participant.rate_factor)
            return optimizer_step()

        def skip() -> T | None:
            self._order_step(None)
            return instead()

        with self._reporting():
            return self._peer.step(step, loss, instead=skip)

    def _order_step(self, rate_factor: float | None) -> None:
        self._ranks.send("step", self._schedule.target if self._schedule else None, rate_factor)

    def _step_after_end[T](self, instead: Callable[[], T | None]) -> T | None:
        return self._peer.step(instead, instead=instead)

    def _begin_sharing(self) -> None:
        with self._reporting():
            self._share = self._peer.batch_share()

    def _check_rows(self, trained: object, held_out: object) -> None:
        with self._reporting():
            self._peer.check_rows(trained, held_out)

    def _finish(self, *, wait: bool) -> None:
        with self._reporting():
            self._peer.finish(wait=wait)

    def _leave(self, error: BaseException | None) -> None:
        self._ranks.close()
        self._peer.end(error)
        self._close()

    def abandon(self) -> None:
        self._ranks.close()
        self._peer.abandon()
        self._close()

    def allow_own_schedule(self) -> None:
        self._peer.allow_own_schedule()

    def record_loss(self, loss: torch.Tensor | float | None) -> None:
        self._peer.record_loss(loss)

    @contextlib.contextmanager
    def _reporting(self) -> Iterator[None]:
        """End a call with the message that has its outcome."""
        try:
            yield
        except SwarmError as error:
            kind = next(one.__name__ for one in type(error).__mro__ if one.__module__ == errors.__name__)
            with contextlib.suppress(RankLost):
                self._ranks.send("raise", kind, error.what, error.why, error.do)
            self._close()
            raise
        self._state = self._read_state()
        self._ranks.send("return", self._state)

    def _read_state(self) -> NodeState:
        peer = self._peer
        signal = self._signals.pending or self._reported_signal
        if peer.is_finished:  # A lone peer may have kept the script's weights, which then differ between the ranks.
            self._tensors.equalize()
        elif signal:  # The script may exit without another call.
            peer.participant.read_steps()
        group = self._tensors.optimizer.param_groups[0]
        return NodeState(
            run_id=peer.participant.run.run_id,
            is_finished=peer.is_finished,
            position=peer.position if peer.is_finished else peer.step_position,
            digest=peer.digest,
            seed=peer.seed,
            signal=signal,
            checkpoint_values={key: group[key] for key in CHECKPOINT_KEYS if key in group},
            skipping=self._share.skipping if self._share else None,
        )


class OtherRank(NodePeer):
    """A rank without a network, a home folder or a copy of the model in main memory."""

    def __init__(
        self,
        config: PeerConfig,
        ranks: Ranks,
        schedule: SwarmSchedule | None,
        optimizer: torch.optim.Optimizer,
        shards: Shards,
    ) -> None:
        super().__init__(config, ranks)
        self._schedule = schedule
        self._optimizer = optimizer
        self._shards = shards
        self._refusal: SwarmError | None = None

    def _join(self) -> None:
        self._signals.install()
        self._signals.hold()
        try:
            self._follow()
        except BaseException:
            self._close()
            raise

    def _step[T](
        self, optimizer_step: Callable[[], T], loss: torch.Tensor | float | None, instead: Callable[[], T | None]
    ) -> T | None:
        if not (order := self._follow()):  # A signal has ended the first rank's step before it began.
            return None
        count, rate_factor = order
        if self._schedule is not None:
            self._schedule.set_count(count)
        if rate_factor is None:
            result = instead()
        else:
            with scaled_rate(self._optimizer, rate_factor):
                result = optimizer_step()
        if self._share is not None:
            self._share.note_step()
        self._follow()
        return result

    def _step_after_end[T](self, instead: Callable[[], T | None]) -> T | None:
        if self._refusal is not None:
            raise self._refusal
        if self._schedule is not None:
            self._schedule.set_count(0)  # It stands still, since some schedulers raise an error after their end.
        return instead()

    def _begin_sharing(self) -> None:
        self._share = BatchShare()
        self._follow()

    def _check_rows(self, trained: object, held_out: object) -> None:
        if not self.is_finished:
            self._follow()

    def _finish(self, *, wait: bool) -> None:
        self._follow()

    def _follow(self) -> list[Any]:
        """Carry out the first rank's orders until the call ends, or return the arguments of the order to step."""
        while True:
            match self._ranks.receive()[0]:
                case ["gather" | "broadcast" | "sample" | "check" as method, names]:
                    with self._ranks.communicating():
                        getattr(self._shards, method)(names)
                case ["before_round"]:
                    self._copies = WeightCopies(self._optimizer)
                case ["after_round", clears_state]:
                    self._copies.follow(clears_state=clears_state)
                    del self._copies
                case ["step", *arguments]:
                    return arguments
                case ["return", state]:
                    self._take_state(NodeState(*state))
                    return []
                case ["raise", kind, what, why, do]:
                    self._refusal = refusal = getattr(errors, kind)(what, why=why, do=do)
                    self._close()
                    raise refusal

    def _take_state(self, state: NodeState) -> None:
        self._state = state
        self._optimizer.param_groups[0].update(state.checkpoint_values or {})
        if self._share is not None and state.skipping is not None:
            self._share.skipping = Skipping(*state.skipping)

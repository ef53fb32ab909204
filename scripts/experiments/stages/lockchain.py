"""Simulates a pipeline in one process, with the real StageCompute, codec and inner steps, but no network.

Each stage has the same number of holders. In a step, each origin sends a batch through randomly drawn holders, and
activations and gradients pass through the codec. Fragments take inner steps and rounds as in real peers.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from types import SimpleNamespace
from typing import NamedTuple

import torch
from benches.quality.lockstep import average

from swarm.averaging.state import outer_step, policy
from swarm.averaging.state.control import NO_CHANGES, Changes
from swarm.averaging.state.drift import Drift
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.ledger import Ledger
from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.stream.concatenated_stream import ConcatenatedStream
from swarm.pipeline import microbatch_codec
from swarm.pipeline.compute import StageCompute
from swarm.train.holding.held_model import HeldModel, build_held_model
from swarm.train.holding.plan.microbatches import microbatch_sequences
from swarm.train.loop.stage_steps import StageSteps
from swarm.train.loop.updates import Updates
from swarm.train.optim.step_size import OwnStep
from swarm.train.step.training_step import TrainingStep

FP32 = 32
Weights = Mapping[int, torch.Tensor]
"""of each fragment, fp32 [numel]"""


class RoundMember(NamedTuple):
    """A holder as `average` needs it."""

    held: HeldModel
    ledgers: Mapping[int, Ledger]
    feedback: dict[tuple[int, int, int], torch.Tensor]


class StageHolder:
    """A peer with one stage. It also stands in for the averager of its `StageSteps`."""

    def __init__(self, run: RunConfig, part: tuple[int, int], start: Weights, swarm: LockChain) -> None:
        self.held = build_held_model(run, part=part)
        self._swarm = swarm
        self.standby = SimpleNamespace(duty="training")
        self.start, self.end = part
        parameters = dict(self.held.model.named_parameters())
        states = {i: start_state(i, start[i], swarm.tokens, outer_step.num_buffers(run)) for i in range(*part)}
        with torch.no_grad():
            for index, state in states.items():
                for name, values in self.held.layouts[index].views(state.weights):
                    parameters[name].copy_(values)
        self._ledgers = {i: Ledger(state, Drift(self.held.layouts[i], parameters)) for i, state in states.items()}
        self.feedback: dict[tuple[int, int, int], torch.Tensor] = {}
        inner = TrainingStep(self.held.stage, self.held.fragments, run)
        self.compute = StageCompute(self.held.stage, {f.index: f for f in self.held.fragments}, inner.parameters)
        updates = Updates(run, inner.fragments, self, before_write=self.compute.before_write)
        self.steps = StageSteps(run, updates, self.compute, self, OwnStep(run, self.held.model.config.hidden_size))

    def ledgers(self) -> dict[int, Ledger]:
        return self._ledgers

    def changes(self) -> Changes:
        return NO_CHANGES

    def estimated_tokens(self) -> int:
        return self._swarm.tokens

    def learning_rate(self) -> float:
        return outer_step.learning_rate(self._swarm.run, self.estimated_tokens())

    def trained_fragment(self, fragment: int, tokens: int) -> None:
        self.ledgers()[fragment].trained(tokens)

    def weights_lock(self, fragment: int) -> AbstractContextManager[object]:
        return self.ledgers()[fragment].weights_lock

    def working(self) -> dict[int, torch.Tensor]:
        parameters = dict(self.held.model.named_parameters())
        return {index: layout.flatten(parameters) for index, layout in self.held.layouts.items()}


class LockChain:
    """`edges`: where the model is cut, such as [0, 2, 4]. `bits` are for activations, `back_bits` for gradients."""

    def __init__(
        self,
        run: RunConfig,
        edges: Sequence[int],
        tokens: torch.Tensor,
        *,
        bits: int,
        back_bits: int | None = None,
        num_holders: int = 1,
        num_origins: int = 1,
        start: Weights | None = None,
        before: int = 0,
    ) -> None:
        """`back_bits`: as `bits` by default. `start`: weights to go on from, trained on `before` tokens; None: the
        run's own. With one holder and several origins an inner step has the batches of all of them, and there is
        nothing to average."""
        self.run, self.tokens, self._bits, self._back_bits = run, before, bits, back_bits or bits
        if start is None:
            start = {index: state.weights for index, state in build_held_model(run).states.items()}
        batch = run.train.batch_sequences * (num_origins if num_holders == 1 else 1)
        theirs = schedule_of(run, train={"batch_sequences": batch})
        self.stages = [
            [StageHolder(theirs, (a, b), start, self) for _ in range(num_holders)]
            for a, b in zip(edges, edges[1:], strict=False)
        ]
        length = run.train.sequence_length
        self._streams = [
            ConcatenatedStream(tokens, sequence_length=length, seed=run.seed, reader=f"origin-{before}-{number}")
            for number in range(num_origins)
        ]
        self._rng = random.Random(run.seed)
        self._number = 0
        self._averages = num_holders > 1
        self._arriving: list[tuple[int, str, GlobalState]] = []

    def step(self) -> float:
        """A batch of every origin, and the rounds that are due; returns the mean loss."""
        self._apply()
        batches = [stream.next_batch(self.run.train.batch_sequences) for stream in self._streams]
        pieces = zip(*(batch.split(microbatch_sequences(self.run)) for batch in batches), strict=True)
        losses = [self.microbatch(piece) for together in pieces for piece in together]
        self.tokens += sum(batch.numel() for batch in batches)
        complete = self.tokens >= self.run.train.total_tokens
        if complete:
            for stage in self.stages:
                for holder in stage:
                    holder.steps.step_rest()
        if self._averages:
            for index in range(self.run.fragments):
                self._round_if_due(index, last=complete)
        return sum(losses) / len(losses)

    def microbatch(self, batch: Batch) -> float:
        """Forward and backward pass through all stages, which accumulate their gradients. Returns the mean loss."""
        key, self._number = self._number, self._number + 1
        path = [self._rng.choice(stage) for stage in self.stages]
        values, segments = batch.tokens, batch.segments
        for here in path[:-1]:
            left = here.compute.forward(
                key, values, start=here.start, end=here.end, tokens=batch.numel(), segments=segments
            )
            values = sent(left, self._bits)
        last = path[-1]
        loss, gradient = last.compute.loss(key, values, batch.tokens, start=last.start, end=last.end, segments=segments)
        for here in reversed(path[:-1]):
            assert gradient is not None
            gradient = here.compute.backward(key, sent(gradient, self._back_bits))
        for here in path:
            here.compute.gradients.accumulate(key)
            here.steps.step_due()
        return loss

    def _holders(self, index: int) -> list[StageHolder]:
        return [holder for stage in self.stages for holder in stage if holder.start <= index < holder.end]

    def _round_if_due(self, index: int, *, last: bool) -> None:
        holders = self._holders(index)
        state = holders[0].ledgers()[index].state
        target = policy.target_tokens(
            self.run, fragment=index, version=state.version, tokens=state.tokens, staggered=True
        )
        if last or sum(holder.ledgers()[index].pending_tokens for holder in holders) >= target:
            names = {
                f"peer-{number}": RoundMember(holder.held, holder.ledgers(), holder.feedback)
                for number, holder in enumerate(holders)
                if holder.ledgers()[index].pending_tokens  # others have no say
            }
            proposal, state, *_ = average(self.run, index, list(names.values()), names=list(names))
            self._arriving.append((index, proposal, state))

    def _apply(self) -> None:
        for index, proposal, state in self._arriving:
            for holder in self._holders(index):
                holder.ledgers()[index].apply(state, proposal, included=True)
                holder.ledgers()[index].write_pending_updates()
        self._arriving = []

    def weights(self) -> dict[int, torch.Tensor]:
        """The weights of each fragment: the global ones, or the working ones if there is only one holder."""
        self._apply()
        found: dict[int, torch.Tensor] = {}
        for stage in self.stages:
            if len(stage) == 1:
                found |= stage[0].working()
            else:  # working weights keep the quantization error
                found |= {index: ledger.state.weights[:] for index, ledger in stage[0].ledgers().items()}
        return found


def sent(values: torch.Tensor, bits: int) -> torch.Tensor:
    """What the receiver sees."""
    return microbatch_codec.decode_values(microbatch_codec.encode_values(values, bits), tuple(values.shape), bits)


def start_state(index: int, weights: torch.Tensor, tokens: int, num_buffers: int) -> GlobalState:
    return GlobalState(index, 0, tokens, weights.clone(), tuple(torch.zeros_like(weights) for _ in range(num_buffers)))


def schedule_of(run: RunConfig, **changes: dict[str, object]) -> RunConfig:
    """The run with other `train` and `averaging` settings."""
    sections = {name: dataclasses.replace(getattr(run, name), **values) for name, values in changes.items()}
    return dataclasses.replace(run, **sections)

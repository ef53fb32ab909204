"""Simulates the peers of a run in one process, with swarm's own training, codec and averaging, but no network.

Unlike real swarms, it is deterministic. A round's result arrives one inner step after the contribution, as on a fast
link. The peers together see the same batches as the baseline `Alone`, so only the rounds cause a difference in loss.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, Protocol

import torch
from torch._inductor.runtime.cache_dir_utils import cache_dir

from swarm.averaging.reduce.reduce import reduce_part
from swarm.averaging.reduce.trust import Trust
from swarm.averaging.round.in_parts import ContributionEncoder
from swarm.averaging.state import contributor_history, outer_step, policy, result_size
from swarm.averaging.state.contribution import KeptShare, KeptShares
from swarm.averaging.state.drift import Drift
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.ledger import Ledger
from swarm.codec import compress
from swarm.config import RunConfig
from swarm.data.stream.concatenated_stream import ConcatenatedStream
from swarm.events import Event, Warning
from swarm.model.compute.compile_trials import CompileTrials
from swarm.train.holding.held_model import HeldModel, build_held_model, load_states
from swarm.train.step.training_step import TrainingStep

Weights = Mapping[int, torch.Tensor]
"""fragment -> fp32 [numel]"""
CPU = torch.device("cpu")


class Holder(Protocol):
    """A peer that holds the fragment."""

    held: HeldModel
    ledgers: Mapping[int, Ledger] | list[Ledger]
    """by fragment"""
    feedback: dict[tuple[int, int, int], torch.Tensor]
    """Error feedback of the parts that it has reduced, by (fragment, first block, end)"""


@dataclass
class Peer:
    name: str
    held: HeldModel
    inner: TrainingStep
    ledgers: list[Ledger]
    feedback: dict[tuple[int, int, int], torch.Tensor]


class Simulation:
    """K whole-model peers of one run, in lock-step."""

    def __init__(
        self,
        run: RunConfig,
        *,
        num_peers: int,
        tokens: torch.Tensor,
        start: Weights | None = None,
        before: int = 0,
        device: torch.device = CPU,
        compiled: bool = False,
    ) -> None:
        """`start`: weights to continue from, trained on `before` tokens; None for the run's own. Only the models are on
        `device`. `compiled`: use torch.compile."""
        self.run, self.tokens, self._compiled = run, before, compiled
        self.bytes_sent = 0
        """Total bytes that peers have sent to each other"""
        first = started(run, start, before, device)
        self.peers = [self._peer(copy.deepcopy(first), f"peer-{number}") for number in range(num_peers)]
        self._stream = stream_of(run, tokens, before)
        self._arriving: list[RoundResult] = []

    def _peer(self, held: HeldModel, name: str) -> Peer:
        parameters = dict(held.model.named_parameters())
        ledgers = [Ledger(state, Drift(held.layouts[index], parameters)) for index, state in held.states.items()]
        return Peer(name, held, inner_optimizer(held, self.run, compiled=self._compiled), ledgers, {})

    def step(self) -> None:
        """One inner step of every peer; then rounds that are due."""
        self.finish()
        rate = outer_step.learning_rate(self.run, self.tokens)
        sequences = self.run.train.batch_sequences
        batches = self._stream.next_batch(sequences * len(self.peers)).split(sequences)
        for peer, batch in zip(self.peers, batches, strict=True):
            peer.inner.forward_backward(batch)
            peer.inner.step(rate)
            for ledger in peer.ledgers:
                ledger.trained(batch.numel())
            self.tokens += batch.numel()
        complete = self.tokens >= self.run.train.total_tokens
        for index in range(self.run.fragments):
            pending = sum(peer.ledgers[index].pending_tokens for peer in self.peers)
            state = self.peers[0].ledgers[index].state
            target = policy.target_tokens(
                self.run, fragment=index, version=state.version, tokens=state.tokens, staggered=True
            )
            if pending >= target or complete:
                self._round(index)

    def _round(self, index: int) -> None:
        result = average(self.run, index, self.peers, names=[peer.name for peer in self.peers])
        self.bytes_sent += result.bytes_sent
        self._arriving.append(result)

    def finish(self) -> None:
        """Apply the pending results, so that the model is the one that a peer would export."""
        for result in self._arriving:
            for peer in self.peers:
                result.apply_to(peer.ledgers[result.state.fragment], peer.name)
        self._arriving = []

    def replace(self, number: int, name: str) -> None:
        """Replace a peer with a new one at the newest version. Its uncontributed work is lost."""
        states = [ledger.state for ledger in self.peers[0].ledgers]
        held = copy.deepcopy(self.peers[number].held)
        held.states = {state.fragment: state for state in states}
        load_states(held, states)
        self.peers[number] = self._peer(held, name)

    def weights(self) -> dict[int, torch.Tensor]:
        """The global weights."""
        self.finish()
        return {index: ledger.state.weights for index, ledger in enumerate(self.peers[0].ledgers)}


class Alone:
    """One process, synchronous: inner steps of the batches of `num_peers` peers together, and no rounds."""

    def __init__(
        self,
        run: RunConfig,
        *,
        num_peers: int,
        tokens: torch.Tensor,
        start: Weights | None = None,
        before: int = 0,
        device: torch.device = CPU,
        compiled: bool = False,
    ) -> None:
        train = replace(run.train, batch_sequences=run.train.batch_sequences * num_peers)
        self.run, self.tokens = replace(run, train=train), before
        self._held = started(self.run, start, before, device)
        self._inner = inner_optimizer(self._held, self.run, compiled=compiled)
        self._stream = stream_of(run, tokens, before)

    def step(self) -> None:
        batch = self._stream.next_batch(self.run.train.batch_sequences)
        self._inner.forward_backward(batch)
        self._inner.step(outer_step.learning_rate(self.run, self.tokens))
        self.tokens += batch.numel()

    def weights(self) -> dict[int, torch.Tensor]:
        parameters = dict(self._held.model.named_parameters())
        return {index: layout.flatten(parameters) for index, layout in self._held.layouts.items()}


def started(run: RunConfig, start: Weights | None, before: int, device: torch.device = CPU) -> HeldModel:
    """The whole model, with these weights at version 0, trained on `before` tokens."""
    held = build_held_model(run)
    torch.nn.Module.to(held.model, device)
    if start is not None:
        held.states = {
            index: replace(state, weights=start[index].clone(), tokens=before) for index, state in held.states.items()
        }
        load_states(held, held.states.values())
    return held


def inner_optimizer(held: HeldModel, run: RunConfig, *, compiled: bool) -> TrainingStep:
    trials = (
        CompileTrials(held.model.device, Path(cache_dir()), emit=_print_warning, is_forced=True) if compiled else None
    )
    return TrainingStep(held.stage, held.fragments, run, trials=trials)


def _print_warning(event: Event) -> None:
    if isinstance(event, Warning):
        print(event.text)


def stream_of(run: RunConfig, tokens: torch.Tensor, before: int) -> ConcatenatedStream:
    return ConcatenatedStream(
        tokens, sequence_length=run.train.sequence_length, seed=run.seed, reader=f"peers-after-{before}"
    )


class RoundResult(NamedTuple):
    proposal: str
    state: GlobalState
    bytes_sent: int
    """Total bytes that the holders have sent to each other"""
    kept: dict[str, KeptShares]
    """by contributor"""

    def apply_to(self, ledger: Ledger, name: str) -> None:
        """The result arrives at the peer with this name."""
        ledger.apply(self.state, self.proposal, included=name in self.kept, kept=self.kept.get(name, ()))
        ledger.write_pending_updates()


def average(run: RunConfig, index: int, holders: Sequence[Holder], *, names: Sequence[str]) -> RoundResult:
    """A round of fragment `index`, whose result is not applied yet. Each holder reduces as many parts as the others."""
    state, layout = holders[0].ledgers[index].state, holders[0].held.layouts[index]
    bits = policy.round_bits(run, state.tokens)
    version, proposal = state.version + 1, f"{index}/{state.version + 1}"
    split = policy.split_into_parts(layout.num_blocks, names, fragment=index)
    parts = [(start, end, names.index(reducer)) for start, end, reducer in split]
    decoded: list[dict[str, torch.Tensor]] = [{} for _ in parts]
    counts, sent = {}, 0
    for number, (name, holder) in enumerate(zip(names, holders, strict=True)):
        contribution = holder.ledgers[index].contribute(proposal, version)
        counts[name] = contribution.tokens
        encoder = ContributionEncoder(run, layout, contribution, bits, bytes)
        for part, (start, end, reducer) in enumerate(parts):
            data = encoder.encode(start, end)[:]
            decoded[part][name] = compress.decompress_values(data, *layout.part_shape(start, end, bits))
            sent += len(data) * (reducer != number)
        holder.ledgers[index].mark_sent(proposal, encoder.sent().decode)
    trust = Trust(run, fragment=index, emit=print)
    trust.record(counts, version=version)
    warm = contributor_history.warmth(state.contributor_history, counts, run)
    plausible = result_size.plausible_below(run, result_size.size_limit(run, state, counts.values()))
    results, kept = [], dict.fromkeys(names, KeptShares())
    for (start, end, reducer), values in zip(parts, decoded, strict=True):
        fine = layout.fine_in(start, end)
        weighting = trust.judge(values, counts, warm, claimed=counts, plausible_below=plausible)
        feedbacks, key = holders[reducer].feedback, (index, start, end)
        feedback = feedbacks.get(key)
        data, feedbacks[key], _ = reduce_part(values, counts, feedback, num_fine=fine, bits=bits, weighting=weighting)
        sent += len(data) * (len(holders) - 1)
        results.append(compress.decompress_values(data, end - start, fine, bits))
        if not run.averaging.method.is_exact:
            kept = {name: (*shares, KeptShare(start, end, weighting.kept[name])) for name, shares in kept.items()}
    new = outer_step.advance(run, state, counts, torch.cat(results), layout)
    return RoundResult(proposal, new, sent, kept)

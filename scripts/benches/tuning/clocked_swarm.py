"""The peers of an adaptive run in one process, on a simulated clock.

Model, optimizer, division of the text, codec, weighting, outer step and the rule for opening a round are the product's
own. Simulated are the duration of a step and the connections: all fragments share each peer's uplink, and training
continues while a round is under way. The processor time of a round is not on the clock.
"""

from __future__ import annotations

import copy
import heapq
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch

from benches.quality.lockstep import Peer, RoundResult, average, inner_optimizer
from swarm.averaging.methods import method_of
from swarm.averaging.reduce.trust import Trust
from swarm.averaging.scheduler import TICK_S
from swarm.averaging.state import outer_step
from swarm.averaging.state.contribution import mean_share
from swarm.averaging.state.drift import Drift
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.ledger import Ledger
from swarm.data.stream.shared_stream import ReadingReports, SharedStream, TextRows
from swarm.train.holding.held_model import HeldModel, load_states
from swarm.train.optim.inner import InnerOptimizer

ROUND_TRIPS = 2
"""a round has four one-way trips (averaging/round/protocol.py)"""


@dataclass(frozen=True)
class Line:
    upload_bytes_per_s: float
    rtt_s: float
    upload_s: float | None = None
    """time to upload one round of all fragments, whatever its size; None: it follows from the rate"""


@dataclass(frozen=True)
class PeerPlan:
    step_s: float
    joins_at: float = 0.0
    """share of the run"""
    leaves_at: float = math.inf


@dataclass
class Member:
    plan: PeerPlan
    peer: Peer
    stream: SharedStream
    is_leaving: bool = False
    shares: list[float] = field(default_factory=list)
    """of its contributions that counted"""


def replica_of(held: HeldModel) -> HeldModel:
    """A copy without global states, which shares the frozen tensors."""
    tensors = itertools.chain(held.model.parameters(), held.model.buffers())
    return copy.deepcopy(held, {id(one): one for one in tensors if not one.requires_grad} | {id(held.states): {}})


class ClockedSwarm:
    def __init__(
        self,
        start: HeldModel,
        rows: TextRows,
        plans: Sequence[PeerPlan],
        line: Line,
        *,
        make_inner: Callable[[HeldModel], InnerOptimizer] | None = None,
    ) -> None:
        self._make_inner = make_inner or partial(inner_optimizer, run=rows.run, compiled=False)
        self.now_s, self.trained_tokens, self.run = 0.0, 0, rows.run
        self.states: dict[int, GlobalState] = dict(start.states)
        self.members: dict[str, Member] = {}
        self._start, self._rows, self._line = start, rows, line
        self._waiting = {f"peer-{number}": plan for number, plan in enumerate(plans)}
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._reports: dict[str, ReadingReports] = {}
        self._in_round: set[int] = set()
        self._uplink_free_s = 0.0
        trust = partial(Trust, self.run.averaging, emit=print, trusts=self.run.trusts)
        self._trusts = {index: trust(fragment=index) for index in self.states}
        self._tick()

    @property
    def progress(self) -> float:
        """Share of the run that all fragments have committed."""
        return min(state.tokens for state in self.states.values()) / self.run.train.total_tokens

    def run_until(self, progress: float, *, deadline_s: float = math.inf) -> None:
        while self.progress < progress and self.now_s < deadline_s:
            self.now_s, _, event = heapq.heappop(self._events)
            event()

    def counted(self) -> list[float]:
        """For each peer, the mean share of its contributions that counted."""
        return [sum(member.shares) / max(1, len(member.shares)) for member in self.members.values()]

    def _after(self, seconds: float, event: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now_s + seconds, next(self._order), event))

    def _tick(self) -> None:
        for name in [name for name, plan in self._waiting.items() if plan.joins_at <= self.progress]:
            self._join(name, self._waiting.pop(name))
        for index, state in self.states.items():
            if index not in self._in_round and state.tokens < self.run.train.total_tokens:
                self._open_if_due(index)
        self._after(TICK_S, self._tick)

    def _join(self, name: str, plan: PeerPlan) -> None:
        held = replica_of(self._start)
        load_states(held, self.states.values())
        parameters = dict(held.model.named_parameters())
        ledgers = [Ledger(state, Drift(held.layouts[index], parameters)) for index, state in self.states.items()]
        self._reports[name] = {}
        peer = Peer(name, held, self._make_inner(held), ledgers, {})
        self.members[name] = Member(plan, peer, self._open_stream(name))
        self._after(plan.step_s, partial(self._step, self.members[name]))

    def _open_stream(self, name: str, **options: Any) -> SharedStream:
        return SharedStream(
            self._rows,
            reader=name,
            clock=lambda: self.now_s,
            others=lambda: {other: reports for other, reports in self._reports.items() if other != name},
            **options,
        )

    def _step(self, member: Member) -> None:
        peer = member.peer
        if self.progress >= member.plan.leaves_at:
            member.is_leaving = True
            del self._reports[peer.name]
            return
        tokens = min(
            method_of(self.run).pace.expected_tokens(ledger.state, peer.name, ledger.pending_tokens)
            for ledger in peer.ledgers
        )
        rate = outer_step.inner_rate(self.run, tokens, self.states[0].contributor_history)
        batch = member.stream.next_batch(self.run.train.batch_sequences)
        self._reports[peer.name] = member.stream.reports()
        if rate > 0:  # while the last round is under way, steps change nothing
            peer.inner.forward_backward(batch)
            peer.inner.step(rate)
        for ledger in peer.ledgers:
            ledger.trained(batch.numel())
        self.trained_tokens += batch.numel()
        self._after(member.plan.step_s, partial(self._step, member))

    def _open_if_due(self, index: int) -> None:
        state = self.states[index]
        contributors = [member for member in self.members.values() if member.peer.ledgers[index].pending_tokens]
        pending = [member.peer.ledgers[index].pending_tokens for member in contributors]
        if not pending or not (
            any(member.is_leaving for member in contributors)
            or method_of(self.run).pace.is_round_due(
                pending, fragment=index, version=state.version, tokens=state.tokens
            )
        ):
            return
        holders = sum(not member.is_leaving or member in contributors for member in self.members.values())
        peers = [member.peer for member in contributors]
        with torch.no_grad():
            result = average(
                self.run,
                index,
                peers,
                names=[peer.name for peer in peers],
                trust=self._trusts[index],
                alone=holders == 1,
            )
        upload_s = result.bytes_sent / len(peers) / self._line.upload_bytes_per_s
        if self._line.upload_s is not None and holders > 1:
            upload_s = self._line.upload_s / len(self.states)
        self._uplink_free_s = max(self._uplink_free_s, self.now_s) + upload_s
        latency_s = ROUND_TRIPS * self._line.rtt_s if holders > 1 else 0.0
        self._in_round.add(index)
        self._after(self._uplink_free_s - self.now_s + latency_s, partial(self._commit, result))

    def _commit(self, result: RoundResult) -> None:
        index = result.state.fragment
        self.states[index] = result.state
        self._in_round.remove(index)
        for name, member in self.members.items():
            result.apply_to(member.peer.ledgers[index], name)
            if name in result.kept:
                member.shares.append(mean_share(result.kept[name]))

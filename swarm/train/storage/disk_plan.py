"""Estimates the disk space that a peer's state needs, and how much it writes in a day.

The model's download, the text, the best checkpoint, spare copies and exports are not included. While another peer is
catching up, a peer with its state in memory also writes the results of rounds (averaging/commits/result_log.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from swarm.averaging.state import outer_step, policy
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.traffic import DAY_S, USUAL_PEERS
from swarm.config import RunConfig
from swarm.host.hardware.retention import ROUND_BUFFER_BYTES, Retention
from swarm.host.hardware.write_budget import MAX_APPENDED_ROUNDS, WriteBudget
from swarm.train.storage.autosave import AUTOSAVE_S


@dataclass(frozen=True)
class DiskPlan:
    space_bytes: int
    """The least that suffices. With more room, older checkpoints are kept too"""
    daily_bytes: int


def plan_disk(
    run: RunConfig,
    layouts: Sequence[FragmentLayout],
    retention: Retention,
    *,
    rounds_per_day: float,
    num_peers: int = USUAL_PEERS,
    optimizer_bytes: int = 0,
) -> DiskPlan:
    """`layouts` are those of the held fragments, each of which has `num_peers` holders and `rounds_per_day` rounds.
    `optimizer_bytes` is the size of the inner optimizer's state, which is saved when the peer stops."""
    values = sum(layout.numel for layout in layouts)
    state = 4 * values * (1 + outer_step.num_buffers(run))
    budget = WriteBudget.for_checkpoints(0.0, in_files=retention.in_files)
    checkpoints = DAY_S / max(AUTOSAVE_S, budget.steady_interval_s(state))
    if not retention.in_files:
        paused = 4 * values + optimizer_bytes
        return DiskPlan(2 * state + paused, round(min(checkpoints, rounds_per_day * len(layouts)) * state))
    checkpoints = min(rounds_per_day, max(checkpoints, rounds_per_day / MAX_APPENDED_ROUNDS))
    bits = policy.round_bits(run, 0, alone=num_peers == 1)
    results = [layout.usual_bytes(bits) for layout in layouts]
    feedback = values // num_peers if num_peers > 1 else 0
    # During a round, the buffer holds both the previous and the new copy of what is kept for that fragment.
    in_round = max((layout.numel for layout in layouts), default=0) / max(1, values)
    buffered = retention.kept_bytes_per_value * values / (1 + in_round)
    lasting = max(0.0, sum(results) + feedback - buffered)
    # A round also holds its results as they arrive, and the others' contributions to this peer's parts.
    transient = [max(0.0, size * (2 - 1 / num_peers) - ROUND_BUFFER_BYTES) for size in results]
    intervals = 2 if num_peers > 1 else 1  # see averaging/state/common_versions.py
    appended = sum(results) * min(MAX_APPENDED_ROUNDS, intervals * rounds_per_day / checkpoints) if checkpoints else 0
    paused = 2 * values + optimizer_bytes
    return DiskPlan(
        round(state + max(state + appended, paused) + lasting + max(transient, default=0)),
        round(checkpoints * state + rounds_per_day * (sum(results) + lasting + sum(transient))),
    )

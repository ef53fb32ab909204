"""Decides whether a first stage is worth the time that whole peers spend on its later layers.

The stage adds a contribution to its own fragments, but the whole peers train less of their own text. Where a further
contribution counts little (state/scaling.py), these fragments would advance more slowly than without the stage.

Later stages have no work without a first one, so all stages decide by this rule until they cover the model together.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from swarm.averaging.state.rules import rules_of
from swarm.averaging.state.trainer_count import run_duration, upload_share
from swarm.config import RunConfig
from swarm.network.wire.records import Status

SERVING_COST = 1.2
"""The assumed cost of another peer's token relative to an own one, for the codec, small pieces and the LM head"""
TOO_FEW_LAYERS = (
    "the other peers would spend more time on the remaining layers than it saves them. More memory may help, or a"
    " friend whose machine holds those layers"
)
SLOW_UPLINK = "its uplink would lengthen the rounds by more than it saves the other peers"


class Dependence(NamedTuple):
    """How the stages rely on whole peers. A stage that stands by decides again when this changes."""

    whole_peers: frozenset[str]
    covered: int
    """The number of leading fragments that stages hold"""
    total_tokens: int


def dependence(
    run: RunConfig, held: Collection[int], statuses: Mapping[str, Status], *, total_tokens: int
) -> Dependence | None:
    """None unless the holder of these fragments needs whole peers, and these could complete the run without it."""
    may_stand_by = rules_of(run).limits_trainers and run.averaging.pace.follows_peers and run.has_common_text
    if not held or not may_stand_by:
        return None
    whole_peers = set()
    uncovered = set(range(run.fragments)).difference(held)
    for peer_id, status in statuses.items():
        if status.leaving:
            continue
        if len(status.held()) < run.fragments:
            uncovered.difference_update(status.held())
        elif status.duty == "training":
            whole_peers.add(peer_id)
    # A stranger could claim to hold the whole model, and train nothing.
    if not uncovered or not any(map(run.trusts, whole_peers)):
        return None
    return Dependence(frozenset(whole_peers), min(uncovered), total_tokens)


def reason_to_stand_by(
    run: RunConfig, whole_peers: Sequence[Status], *, covered: int, model_bytes: float, upload_s: float
) -> str:
    """Why the run would end later with the stage, or an empty string.

    `model_bytes` is the size of a contribution to all fragments, and `upload_s` the stage's time for its own ones."""
    usual = max(status.tokens_per_s for status in whole_peers)
    if not usual:
        return ""
    speeds = [status.tokens_per_s or usual for status in whole_peers]  # a newcomer has not been timed yet
    # A whole peer serves between its own steps, so the stage takes at most about as many steps as the fastest one.
    slowdown = 1 + SERVING_COST * (1 - covered / run.fragments) * max(speeds) / sum(speeds)
    with_stage = [speed / slowdown for speed in (*speeds, max(speeds))]
    uploads_s = [model_bytes / status.upload_rate for status in whole_peers if status.upload_rate]
    round_s = upload_share(len(speeds)) * max(uploads_s, default=0.0)
    without_s = run_duration(run, speeds, round_s)
    if run_duration(run, with_stage, round_s) > without_s:
        return TOO_FEW_LAYERS
    if run_duration(run, with_stage, max(round_s, upload_s)) > without_s:
        return SLOW_UPLINK
    return ""

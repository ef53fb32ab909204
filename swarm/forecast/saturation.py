"""Judges by the rounds of a live run whether a further peer would end it sooner.

Unlike friends.py, it assumes no connection, and imports no torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from swarm.averaging.state import scaling
from swarm.averaging.state.control import Changes
from swarm.config import RunConfig


def is_saturated(run: RunConfig, status: Mapping[str, Any]) -> bool:
    """Whether none of the recent rounds would have made more progress with another peer as fast as the fastest. Such a
    peer only adds traffic. `status` is that of a running peer.

    False if a friend can also contribute a text of their own, or take over layers."""
    peers = [peer for peer in status.get("peers", []) if peer["tokens_per_s"]]
    is_whole = all(len(peer["held"]) == run.fragments for peer in peers)
    if not (run.averaging.adaptive and run.has_common_text and peers and is_whole and status.get("rounds")):
        return False
    amended = Changes(total_tokens=status["progress"]["total_tokens"]).applied_to(run)
    speeds = sorted((peer["tokens_per_s"] for peer in peers), reverse=True)
    return not any(_would_gain(amended, one["tokens"], speeds[: one["contributors"]]) for one in status["rounds"])


def _would_gain(run: RunConfig, round_tokens: int, speeds: list[float]) -> bool:
    tokens = [round_tokens * speed / sum(speeds) for speed in speeds]
    return scaling.speed_up_of(run, [*tokens[:1], *tokens]) > scaling.speed_up_of(run, tokens)

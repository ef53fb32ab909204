"""Judges by the rounds of a live run whether a further peer would end it sooner.

Unlike friends.py, it assumes no connection, and imports no torch.
"""

from collections.abc import Mapping
from typing import Any

from swarm.averaging.seats import trainer_count
from swarm.averaging.state.control import Changes
from swarm.config import RunConfig


def is_saturated(run: RunConfig, status: Mapping[str, Any]) -> bool:
    """Whether, by each of the recent rounds, another peer as fast as the fastest would not end the run sooner. Peers
    stand by according to the same rule. `status` is that of a running peer.

    False if a friend can also contribute a text of their own, or take over layers."""
    peers = [peer for peer in status.get("peers", []) if peer["tokens_per_s"]]
    rounds = [one for one in status.get("rounds", []) if one["contributors"]]
    is_whole = all(len(peer["held"]) == run.fragments for peer in peers)
    if not (run.averaging.pace.follows_peers and run.has_common_text and peers and is_whole and rounds):
        return False
    amended = Changes(total_tokens=status["progress"]["total_tokens"]).applied_to(run)
    speeds = sorted((peer["tokens_per_s"] for peer in peers), reverse=True)
    for one in rounds:
        contributors = speeds[: one["contributors"]]
        if trainer_count.gains_from_another(amended, contributors, one["tokens"] / sum(contributors)):
            return False
    return True

"""Decides from the peers' statuses when the demo's stages have formed, which peer it kills, and when."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path

from swarm.config import RunConfig
lazy from swarm.network.wire.records import Status

MIN_PEERS = 3


def why_no_stages(run: RunConfig, num_peers: int) -> str:
    """Return why the demo cannot show a takeover in this run, or "" if it can."""
    if num_peers < MIN_PEERS:
        return f"a takeover needs {MIN_PEERS} peers"
    if run.fragments == 1:
        return "it has only one fragment"
    if run.averaging.method.is_lockstep:
        return "peers of a sync run cannot move"
    if run.objective.samples_answers:
        return "it learns from rewards"
    if run.model.lora is None and run.model.source is not None and Path(run.model.source).expanduser().is_dir():
        return "its weights are in a local folder"
    return ""


def max_fragments(run: RunConfig, num_peers: int) -> int:
    """The shortest stage with which the peers still cover the model after one of them is gone."""
    return math.ceil(run.fragments / (num_peers - 1))


def is_pipeline_ready(statuses: Sequence[Status], num_fragments: int) -> bool:
    """Whether every fragment is served, and no peer is still loading or dropping one."""
    served: set[int] = set()
    for status in statuses:
        if not status.serving or status.target or set(status.held()) != set(range(*status.serving)):
            return False
        served.update(status.held())
    return len(served) == num_fragments


def choose_victim(statuses: Mapping[str, Status]) -> str:
    """Return the id of the peer with the most fragments that no other holds. Among equals it is the last one."""

    def num_exclusive(peer_id: str) -> int:
        others = (status.held() for other, status in statuses.items() if other != peer_id)
        return len(set(statuses[peer_id].held()).difference(*others))

    return max(reversed(list(statuses)), key=num_exclusive)


def surviving_tokens(survivors: Sequence[Status], num_fragments: int) -> int:
    """The tokens of the newest whole model that these peers have, in memory or as spare copies."""

    def newest(index: int) -> int:
        tips = (status.tip(index) or status.spare(index) for status in survivors)
        return max((tip.tokens for tip in tips if tip is not None), default=0)

    return min(map(newest, range(num_fragments)))

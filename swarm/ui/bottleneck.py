"""Names what limits a pipeline, from the time accounts of its stages."""

from collections.abc import Iterable

from swarm.network.wire.records import Status
from swarm.units import printable

BUSY_PERCENT = 80
"""A stage that computes this much is the limit, whatever the others wait for"""
NOTABLE_PERCENT = 20
OVERHEADS = {"line": "waits for the line to the next stage", "rounds": "waits for rounds", "validation": "validates"}


def describe_bottleneck(statuses: Iterable[Status]) -> str:
    """One line, or an empty string if no peer reports as a stage."""
    stages = [(printable(status.name, max_chars=16), status.time_shares) for status in statuses if status.time_shares]
    if not stages:
        return ""
    computing, busiest = max((shares.computing, name) for name, shares in stages)
    lost, loser, action = max(
        (getattr(shares, key), name, action) for name, shares in stages for key, action in OVERHEADS.items()
    )
    if computing >= BUSY_PERCENT:
        return f"bottleneck: {busiest} computes {computing} % of the time"
    if lost >= NOTABLE_PERCENT:
        return f"bottleneck: {loser} {action} {lost} % of the time"
    return f"bottleneck: stages wait for other peers; the busiest, {busiest}, computes {computing} %"

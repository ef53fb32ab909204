"""Summaries of peers for the monitor, the web page and the demo."""

from collections.abc import Iterable
from typing import Any

lazy from swarm.network.wire.records import Status


def summarize_peer(status: Status) -> dict[str, Any]:
    """A peer's status as plain data."""
    return {
        "name": status.name,
        "role": status.role,
        "collects": status.collects,
        "loss": status.loss,
        "tokens_per_s": round(status.tokens_per_s, 1),
        "leaving": status.leaving,
    }


def mean_reported_loss(losses: Iterable[float | None]) -> float | None:
    """The mean loss of the peers that report one; None if none does."""
    known = [loss for loss in losses if loss is not None]
    return sum(known) / len(known) if known else None


def format_peer_count(peers: int, error: int | None) -> str:
    """Format a number of peers with its uncertainty. `error` is as in `SwarmSize`."""
    if error is None:
        return f"{peers:,} or more"
    return f"{peers:,} +-{error:,}" if error else f"{peers:,}"

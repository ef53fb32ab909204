"""What every view of a swarm says of its peers: the monitor, the page in a browser, and the demo."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from swarm.network.wire.records import Status


def summarise_peer(status: Status) -> dict[str, Any]:
    """What a peer says of itself, as plain data."""
    return {
        "name": status.name, "role": status.role, "loss": status.loss, "tokens_per_s": round(status.tokens_per_s, 1),
        "leaving": status.leaving,
    }


def mean_reported_loss(losses: Iterable[float | None]) -> float | None:
    """Of the peers that have one; None where there is none yet."""
    known = [loss for loss in losses if loss is not None]
    return sum(known) / len(known) if known else None

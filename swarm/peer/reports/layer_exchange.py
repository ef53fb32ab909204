"""Tells observers how many layers each fragment has, which they could otherwise learn only by building the model."""

from itertools import accumulate, pairwise
from typing import Annotated, Any

from pydantic import Field

from swarm.averaging.catch_up.tips import ASK_S
from swarm.errors import NetworkError
from swarm.network.transport.endpoint import Endpoint
from swarm.network.wire import records
from swarm.network.wire.call_rates import CallRate
from swarm.peer.reports.stage_map import Blocks

MAX_LAYERS = 4096


class _LayerCounts(records.Strict):
    layers: list[Annotated[int, Field(ge=1)]]


def serve_blocks(endpoint: Endpoint, blocks: Blocks) -> None:
    async def answer(*_: object) -> tuple[dict[str, Any], bytes]:
        return {"layers": [end - first for first, end in blocks]}, b""

    endpoint.register_handler("layers", answer, rate=CallRate(1.0, burst=4))


async def ask_blocks(endpoint: Endpoint, peer_id: str, num_fragments: int) -> Blocks:
    """Return no blocks if the answer is missing or invalid. Users' own loops give none."""
    try:
        answer, _ = await endpoint.call(peer_id, "layers", deadline_s=ASK_S)
        counts = records.parse(_LayerCounts, answer).layers
    except NetworkError:
        return []
    if len(counts) != num_fragments or sum(counts) > MAX_LAYERS:
        return []
    return list(pairwise(accumulate(counts, initial=0)))

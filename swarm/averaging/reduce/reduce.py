"""Reduces one part of a fragment: the weighted average of all contributions, quantized once.

The sums need not have the same bits on every machine, because only the part's reducer computes them, and all peers
apply the bytes that it sends. The codec refuses values that are not finite. The weight that a peer can claim is capped
(averaging/state/policy.py) and compared with its earlier rounds (trust.py), and robust.py limits contributions that
differ too much from the others. Other peers recompute some results (averaging/round/part_checks.py).
"""

import math
from collections.abc import Mapping
from dataclasses import replace

import torch

from swarm.averaging.reduce import robust
from swarm.averaging.reduce.robust import RobustWeighting
from swarm.averaging.state import result_size
from swarm.averaging.state.vectors import Vector, windows
from swarm.codec.quantise import BLOCK_VALUES
from swarm.codec.round_codec import QUANTIZED, Codec
from swarm.codec.seekable import PartShape

MIN_LIMITED_SHARE = 0.01
"""An average that would have to be scaled down further is left out: its contributors have diverged"""


def combine(contributions: Mapping[str, Vector], weighting: RobustWeighting) -> torch.Tensor:
    """Weighted mean of pseudo-gradients, fp32 [numel] each, by peer id. `weighting` cannot be used again: the memory of
    its center, which is as large as the part, becomes the mean."""
    first = next(iter(contributions.values()))
    total = torch.empty(first.numel()) if weighting.center is None else weighting.center
    included = [peer_id for peer_id in sorted(contributions) if weighting.factors[peer_id] > 0]
    for span in robust.cache_strides(first.numel(), 1):
        window = total[span].zero_() if weighting.center is None else total[span].mul_(weighting.center_factor)
        for peer_id in included:
            window.add_(contributions[peer_id][span], alpha=weighting.factors[peer_id])
    return total


def reduce_part(
    contributions: Mapping[str, Vector],
    weighting: RobustWeighting,
    feedback: Vector | None,
    *,
    num_fine: int,
    bits: int,
    limit: float = math.inf,
    codec: Codec = QUANTIZED,
) -> tuple[bytes, torch.Tensor, RobustWeighting]:
    """(result bytes, new feedback, `weighting` with the shares that are kept). The result is the average, scaled down
    to the size `limit`, plus `feedback`, fp32 [numel]: the quantization error of this reducer's earlier results. The
    new feedback replaces the old one only if the result gets into a commit. `weighting`: see `combine`."""
    average = combine(contributions, weighting)
    if limit < math.inf and (size := result_size.size_of(average)) > limit:
        share = limit / size if limit / size >= MIN_LIMITED_SHARE else 0.0
        average.mul_(share)
        weighting = replace(weighting, kept={peer_id: share * kept for peer_id, kept in weighting.kept.items()})
    if feedback is not None:
        for start, end in windows(len(average)):
            average[start:end].add_(feedback[start:end])
    data = codec.pack_average(average, PartShape(len(average) // BLOCK_VALUES, num_fine, bits))
    return data, average, weighting

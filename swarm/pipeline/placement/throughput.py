"""The throughput of a set of stages in microbatches per second, and the objective that placement maximizes.

A microbatch may enter and leave a stage at any fragment boundary, so a peer can divide its time over the fragments of
its stage in any way. The highest rate of the whole model is a bad guide for placement: it shows neither a second
bottleneck nor a fragment that depends on one peer.

Placement uses the fair rates instead: the rate of each fragment when peers divide their time so that the slowest
fragments get as much as possible. `fair_rates` computes them by Sinkhorn's scaling with one price for each fragment. A
peer divides its time in proportion to the prices, and fragments that lack rate become more expensive. The soft minimum
of these rates, less a share of each fragment's largest holder, is the `placement_value`. Petals takes each peer's time
as equally divided over its stage, which underrates peers with large stages.

Shapes: F fragments, S stages (each of one or more peers), K candidates (K stages that one more peer could take). Speeds
are in work per second, and work is in any unit for each microbatch, so rates are in microbatches per second.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]
Bools = npt.NDArray[np.bool_]
Ints = npt.NDArray[np.int64]

POWER = 8.0
"""Exponent of the soft minimum. At 8, a fragment with 1.5 times the lowest rate has a twenty-fifth of its weight"""
DISCOUNT = 0.4
"""Share of a fragment's largest holder that does not count, because it may leave. So two holders are worth more than
one"""
NOTHING = 1e-3
"""Rate of a fragment without a holder, as a share of the average. It is not 0, so that two gaps are worse than one"""
CHEAPEST = 1e-6
"""The lowest price, as a share of the average one"""


@dataclass(frozen=True)
class Stages:
    """The stages of all peers; those with the same stage are one row."""

    mask: Floats
    """(S, F): 1 where the stage has the fragment"""
    speed: Floats
    """(S,): speed of the stage's peers together, in work per second"""
    largest: Floats
    """(S,): speed of its fastest peer"""


def stages_of(firsts: Ints, ends: Ints, speeds: Floats, *, num_fragments: int) -> Stages:
    """The stages [first, end) of peers, with equal ones combined and empty ones left out."""
    kept = ends > firsts
    keys, place = np.unique(firsts[kept] * (num_fragments + 1) + ends[kept], return_inverse=True)
    speed = np.zeros(len(keys))
    largest = np.zeros(len(keys))
    np.add.at(speed, place, speeds[kept])
    np.maximum.at(largest, place, speeds[kept])
    return Stages(masks_of(keys // (num_fragments + 1), keys % (num_fragments + 1), num_fragments), speed, largest)


def masks_of(firsts: Ints, ends: Ints, num_fragments: int) -> Floats:
    """(n, F): 1 inside [first, end)."""
    place = np.arange(num_fragments)
    return ((place >= firsts[:, None]) & (place < ends[:, None])).astype(np.float64)


def fair_rates(
    stages: Stages, work: Floats, *, own: Floats, own_speed: float | Floats, prices: Floats, sweeps: int
) -> tuple[Floats, Floats, Floats]:
    """The rate of each fragment when one more peer takes each of K stages. Returns three arrays (K, F): the rates, the
    part of the largest holder in them, and the prices.

    `own` (K, F): the mask of that peer's stage, all 0 for none. `prices` (F,) or (K, F): the start values, from a
    similar placement or `work`. More `sweeps` come closer to the fair division.
    """
    v = np.broadcast_to(prices, own.shape).copy()
    density = rates = v
    share = own_share = v
    for sweep in range(sweeps + 1):
        share = stages.speed / (v @ stages.mask.T)
        own_share = own_speed / np.maximum((v * own).sum(axis=1, keepdims=True), 1e-300) * own
        density = share @ stages.mask + own_share
        rates = v * density / work
        if sweep < sweeps:
            mean = rates.mean(axis=1, keepdims=True)
            v = v * np.clip(mean / np.maximum(rates, 1e-300), 0.1, 10.0)
            v = np.maximum(v / v.mean(axis=1, keepdims=True), CHEAPEST)
    largest = own_share
    alone = stages.largest / stages.speed
    if len(alone):
        largest = np.maximum(own_share, ((share * alone)[:, :, None] * stages.mask).max(axis=1))
    return rates, largest * v / work, v


def placement_value(rates: Floats, largest: Floats, work: Floats, *, scale: float) -> Floats:
    """(K,): the soft minimum of the fragments' rates, in microbatches per second, less a share of their largest
    holders.

    `scale`: the rate if all speed were evenly spread; it determines how much a gap counts.
    """
    steady = np.maximum(rates - DISCOUNT * largest, NOTHING * scale)
    least = steady.min(axis=1, keepdims=True)
    soft: Floats = ((steady / least) ** -POWER @ (work / work.sum())) ** (-1 / POWER) * least[:, 0]
    return soft

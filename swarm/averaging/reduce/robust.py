"""How much each contribution counts in an average, so that less than half of the contributors cannot spoil it.

No peer can recompute what another peer has learned, but all have learned from similar text. So each contribution is
compared with the others in four ways:

    scale      it is left out if its norm is out of all proportion to its tokens: an accident, or a crude attack
    side       it is left out if it points away from most of the others, by more than chance explains
    norm       it is scaled down to 1.5 times the median norm if it is longer
    direction  with four or more contributors, its difference from the coordinate-wise median is scaled down to the
               median of these differences (centered clipping: Karimireddy, He, Jaggi 2021; one iteration, from the
               median)

Directions are compared at equal length. So a fast peer, whose drift is longer because it has trained more, loses
nothing as long as it agrees with the others. In high dimensions honest peers are about equally far from the center, so
without attackers almost nothing is cut off.

Trusted peers (`RunConfig.trusts`) are only checked for scale: a much faster computer, or text in another language,
cannot be told apart from an attack by these comparisons. A private run also looks for `faulty_peers`.

Limits: one or two contributions have no median. With three, there are a median norm and a majority against a reversed
contribution, but one that points in some other direction keeps its share. And nothing here helps if one person runs
half of the contributors.
"""

import math
import statistics
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache

import numpy as np
import torch

from swarm.averaging.state.vectors import WINDOW_VALUES, Vector

MIN_FOR_NORM, MIN_FOR_DIRECTION = 3, 4
"""The contributors that are needed to compare norms, and directions"""
SCALE_LIMIT = 8.0
"""A contribution is out of proportion if its norm per square root of tokens is this many times larger or smaller than
the median. Drift grows with the root of the tokens if it is all noise, and with the tokens if it is all signal. So 8
allows for a peer whose drift is all signal, with 64 times the tokens of the others"""
TRUSTED_SCALE_LIMIT = 100.0
"""The same for a trusted peer. Beside slow peers whose optimizers are still warming up, a fast one exceeds 8"""
USUAL_SIZE_LIMIT = 4.0
"""A contribution of up to this multiple of recent results is never faulty"""
CHANCE = 3.0
"""A negative cosine is chance up to this multiple of 1 / sqrt(numel), the typical cosine of two unrelated vectors"""
NORM_LIMIT = 1.5
"""A contribution is scaled down to this multiple of the median norm"""
GROWTH_LIMIT = 3.0
"""A contribution of more tokens may be longer by the root of their ratio, up to this factor (9 times the tokens). There
is a limit since peers report their own tokens"""
MAX_PAIRWISE = 4
"""Up to this many contributions, a dot product for each pair is faster than one matrix product"""
STRIDE_VALUES, MIN_STRIDE = WINDOW_VALUES, 4096
"""The values of all rows that are processed together, which fit into the cache, and the fewest values of one row, so
that calls do not cost more than arithmetic"""

Products = Mapping[str, Mapping[str, float]]
"""The inner products of all pairs of contributions, by peer ids"""


@dataclass(frozen=True)
class Exchange:
    """Puts the smaller values of rows `low` and `high` into `low`, and the larger ones into `high`. A row that is not
    needed afterwards is not written."""

    low: int
    high: int
    keep_smaller: bool
    keep_larger: bool


@lru_cache(maxsize=64)
def median_exchanges(count: int) -> tuple[Exchange, ...]:
    """Exchanges after which the middle row of `count` rows has the median (the two middle rows, if `count` is even).

    This is a sorting network (Batcher's merge exchange; Knuth, The Art of Computer Programming 3, 5.2.2, algorithm M):
    a fixed list of exchanges, each of which is one minimum and one maximum of whole vectors. Exchanges on which the
    median does not depend are left out. This is faster than the medians of torch and numpy, which sort one coordinate
    after the other."""
    needed = set(_middle(count))
    kept: list[Exchange] = []
    for low, high in reversed(_merge_exchange(count)):
        if low in needed or high in needed:
            kept.append(Exchange(low, high, low in needed, high in needed))
            needed |= {low, high}
    return tuple(reversed(kept))


def median_(rows: Sequence[torch.Tensor], scratch: torch.Tensor, *, out: torch.Tensor) -> torch.Tensor:
    """Write the median of fp32 `rows`, [n] each, to `out` [n]; for an even number of rows, the mean of the two middle
    values. Overwrites the rows and `scratch` [n]. The rows must be free of NaN, which the codec ensures.
    """
    rows = list(rows)
    for exchange in median_exchanges(len(rows)):
        low = rows[exchange.low]
        high = rows[exchange.high]
        if exchange.keep_smaller and exchange.keep_larger:
            torch.minimum(low, high, out=scratch)
            torch.maximum(low, high, out=high)
            rows[exchange.low], scratch = scratch, low
        elif exchange.keep_smaller:
            torch.minimum(low, high, out=low)
        else:
            torch.maximum(low, high, out=high)
    first, second = _middle(len(rows))
    return out.copy_(rows[first]) if first == second else torch.add(rows[first], rows[second], out=out).mul_(0.5)


def _middle(count: int) -> tuple[int, int]:
    return (count - 1) // 2, count // 2


def _merge_exchange(count: int) -> list[tuple[int, int]]:
    """Pairs (low, high) that sort any `count` values if they are exchanged in this order."""
    pairs: list[tuple[int, int]] = []
    top = 1 << max(0, (count - 1).bit_length() - 1)
    step = top if count > 1 else 0
    while step:
        reach = top
        offset = 0
        distance = step
        while True:
            pairs += [(i, i + distance) for i in range(count - distance) if i & step == offset]
            if reach == step:
                break
            distance = reach - step
            reach = reach >> 1
            offset = step
        step >>= 1
    return pairs


@dataclass(frozen=True)
class RobustWeighting:
    """How to average: the sum of all contributions times their `factors`, plus `center` times `center_factor`."""

    factors: dict[str, float]
    """The factor of each contribution, by peer id"""
    kept: dict[str, float]
    """For each peer, the fraction of the contribution that is in the average, compared with what its tokens would give
    it"""
    center: torch.Tensor | None = field(default=None, repr=False)
    """The median of the contributions scaled to length 1, as a vector of fp32"""
    center_factor: float = 0.0
    too_large: frozenset[str] = frozenset()
    """Peers that are left out because their contributions are out of all proportion"""
    faulty: frozenset[str] = frozenset()
    """`faulty_peers`, which are left out too"""
    supported: Mapping[str, int] = field(default_factory=dict)
    cosines: Mapping[str, float] = field(default_factory=dict)
    """This field and the previous one are by peer id, as far as they were measured (trust.py)"""

    def scaled(self, factor: float) -> RobustWeighting:
        factors = {peer_id: factor * one for peer_id, one in self.factors.items()}
        return replace(self, factors=factors, center_factor=factor * self.center_factor)

    def kept_percent(self, peers: Iterable[str]) -> list[int]:
        """The `kept` share of these peers in percent, as a result reports it: empty if all count in full."""
        percent = [round(100 * self.kept[peer_id]) for peer_id in peers]
        return percent if min(percent) < 100 else []

    def supported_tokens(self, claimed: Mapping[str, int]) -> list[int]:
        """The `supported` tokens of these peers, as a result reports it: empty if all claims are supported."""
        tokens = [self.supported.get(peer_id, count) for peer_id, count in claimed.items()]
        return tokens if tokens != list(claimed.values()) else []


def plain(shares: Mapping[str, float]) -> RobustWeighting:
    """The weighting in which every contribution counts by its share alone."""
    return RobustWeighting(dict(shares), dict.fromkeys(shares, 1.0))


def robust_weighting(
    contributions: Mapping[str, Vector],
    tokens: Mapping[str, int],
    shares: Mapping[str, float],
    warmth: Mapping[str, float] | None = None,
    *,
    exact: bool = False,
    trusted: Collection[str] = (),
    products: Products | None = None,
) -> RobustWeighting:
    """Compare contributions with each other, as the top of this file describes.

    `contributions`: fp32 [numel], finite, by peer id; `tokens`: what each peer is believed to have trained; `shares`:
    see `policy.contribution_shares`; `warmth`: see averaging/state/contributor_history.py. Norms are compared with
    those of experienced peers, because the first steps of new peers are short. `exact`: the contributions are gradients
    (`sync` runs), whose exact mean is wanted; only those out of all proportion are left out. The same holds for the
    `trusted` peers. `products`: `inner_products(contributions)`, if the caller has them already.
    """
    if len(contributions) < MIN_FOR_NORM:
        return plain(shares)
    products = products or inner_products(contributions)
    # These count, as a step without a signal does, but they say nothing about the size of the others.
    empty = {peer_id for peer_id, row in products.items() if not row[peer_id] and (exact or peer_id in trusted)}
    norms = {peer_id: math.sqrt(row[peer_id]) for peer_id, row in products.items() if peer_id not in empty}
    if len(norms) < MIN_FOR_NORM:
        return plain(shares)
    power = -0.5 if exact else 0.5  # more tokens make a mean gradient less noisy, but a drift longer
    sizes = {peer_id: norm / tokens[peer_id] ** power for peer_id, norm in norms.items()}
    warm = {peer_id: value for peer_id, value in (warmth or {}).items() if peer_id not in empty}
    warmest = max(warm.values(), default=1.0)
    known = [size for peer_id, size in sizes.items() if 2 * warm.get(peer_id, 1.0) >= warmest]
    # if two halves differ, the smaller norm is the safer one
    typical = max(statistics.median_low(known), statistics.median_low(sizes.values()))
    limits = {peer_id: TRUSTED_SCALE_LIMIT if peer_id in trusted else SCALE_LIMIT for peer_id in sizes}
    too_large = frozenset(peer_id for peer_id, size in sizes.items() if size > limits[peer_id] * typical > 0)
    if exact or all(peer_id in trusted for peer_id in norms):
        return _weighting(shares, kept={p: 1.0 for p in products if p not in too_large}, too_large=too_large)
    if not 0 < typical < math.inf:  # most contributions are empty or nonsense: the average is zero
        return _weighting(shares, kept={})
    likely = [p for p, size in sizes.items() if size >= typical / SCALE_LIMIT and p not in too_large]
    doubted = [p for p in likely if p not in trusted]
    cosines = {p: usual_cosine(p, likely, products) for p in doubted}
    against = [p for p, cosine in cosines.items() if cosine < 0 and cosine < -_chance(contributions[p])]
    majority = len(likely) - len(against) > len(norms) / 2  # otherwise either side may be right
    included = [p for p in likely if p not in against] if majority else likely
    usual = statistics.median(tokens[peer_id] for peer_id in norms)
    lengths = {}
    for peer_id in included:
        growth = min(tokens[peer_id] ** 0.5, GROWTH_LIMIT * usual**0.5)
        lengths[peer_id] = min(norms[peer_id], math.inf if peer_id in trusted else NORM_LIMIT * typical * growth)
    if len(included) < MIN_FOR_DIRECTION:
        kept = {peer_id: lengths[peer_id] / norms[peer_id] for peer_id in included}
        return _weighting(shares, kept=kept, too_large=too_large)
    center, distances = _center({peer_id: (contributions[peer_id], norms[peer_id]) for peer_id in included})
    radius = statistics.median(distances.values())
    clipped = {p: radius / far if far > radius and p not in trusted else 1.0 for p, far in distances.items()}
    return _weighting(
        shares,
        kept={peer_id: clipped[peer_id] * lengths[peer_id] / norms[peer_id] for peer_id in included},
        center=center,
        along={peer_id: lengths[peer_id] * (1 - clipped[peer_id]) for peer_id in included},
        too_large=too_large,
    )


def faulty_peers(
    sizes: Mapping[str, float], tokens: Mapping[str, int], *, usual: float, recent: Collection[str] = ()
) -> frozenset[str]:
    """The peers whose contributions are far larger than both the others' and the `usual` size of recent results.

    Neither comparison suffices alone: the others' steps are short while their optimizers warm up, and all steps grow
    when the learning rate rises. Together they also decide between two contributors. A fast or late peer may be larger
    in proportion to its tokens, as if its drift were all signal. The `recent` contributors are compared only with each
    other, since a newcomer's first steps are short, and the usual size lags in a young run."""

    def expected(peer_id: str, other: str) -> float:
        ratio = tokens[peer_id] / tokens[other]
        return sizes[other] * max(ratio, math.sqrt(ratio))

    def exceeds_others(peer_id: str) -> bool:
        others = [other for other in sizes if other != peer_id and (other in recent or peer_id not in recent)]
        estimates = [expected(peer_id, other) for other in others if sizes[other]]
        return bool(estimates) and sizes[peer_id] > SCALE_LIMIT * statistics.median_high(estimates)

    return frozenset(p for p, size in sizes.items() if size > USUAL_SIZE_LIMIT * usual > 0 and exceeds_others(p))


def usual_cosine(peer_id: str, likely: Sequence[str], products: Products) -> float:
    """The median cosine between this contribution and the other `likely` ones."""
    norm = math.sqrt(products[peer_id][peer_id])
    others = [other for other in likely if other != peer_id]
    cosines = [products[peer_id][other] / norm / math.sqrt(products[other][other]) for other in others]
    return statistics.median(cosines) if cosines else 1.0


def _weighting(
    shares: Mapping[str, float],
    *,
    kept: Mapping[str, float],
    center: torch.Tensor | None = None,
    along: Mapping[str, float] | None = None,
    too_large: frozenset[str] = frozenset(),
) -> RobustWeighting:
    """Peers that are not in `kept` are left out, and the others get their shares. `along`: the length along the center
    by which each contribution is filled up where its direction was clipped."""
    total = math.fsum(shares[peer_id] for peer_id in kept) or 1.0
    factors = {peer_id: shares[peer_id] * kept.get(peer_id, 0.0) / total for peer_id in shares}
    return RobustWeighting(
        factors,
        {peer_id: kept.get(peer_id, 0.0) for peer_id in shares},
        center,
        math.fsum(shares[peer_id] * length / total for peer_id, length in (along or {}).items()),
        too_large,
    )


def cache_strides(numel: int, rows: int) -> Iterator[slice]:
    """Slices of vectors with `numel` values, so short that a slice of `rows` vectors fits into the cache."""
    step = max(MIN_STRIDE, STRIDE_VALUES // rows)
    for start in range(0, numel, step):
        yield slice(start, min(start + step, numel))


def _chance(values: Vector) -> float:
    """The largest cosine that chance explains. Values that are zero do not count, such as padding and unused tokens."""
    count = sum(np.count_nonzero(values[span].numpy() != 0) for span in cache_strides(values.numel(), 1))
    return CHANCE / math.sqrt(max(1, count))  # torch.count_nonzero takes ten times as long


def inner_products(contributions: Mapping[str, Vector]) -> Products:
    """The inner product of each pair of contributions. If a square is too large for fp32 it is infinite, and other
    products may be NaN."""
    names = sorted(contributions)
    numel = next(iter(contributions.values())).numel()
    total = torch.zeros(len(names), len(names), dtype=torch.float64)
    for span in cache_strides(numel, len(names)):
        total += _gram([contributions[peer_id][span] for peer_id in names])
    return {peer_id: dict(zip(names, row, strict=True)) for peer_id, row in zip(names, total.tolist(), strict=True)}


def _gram(rows: Sequence[torch.Tensor]) -> torch.Tensor:
    if len(rows) > MAX_PAIRWISE:
        matrix = torch.stack([*rows])
        return matrix @ matrix.T
    dots = {(i, j): rows[i].dot(rows[j]) for i in range(len(rows)) for j in range(i + 1)}
    return torch.stack([dots[max(i, j), min(i, j)] for i in range(len(rows)) for j in range(len(rows))]).view(
        len(rows), -1
    )


def _square(values: torch.Tensor) -> float:
    return float(values.dot(values))


def _center(vectors: Mapping[str, tuple[Vector, float]]) -> tuple[torch.Tensor, dict[str, float]]:
    """(coordinate-wise median [numel] of the vectors scaled to length 1, distance of each from it). `vectors`: peer id
    -> (vector, its norm).

    The median overwrites the scaled copies of each stride, so these are made again for the distances, from the cache.
    """
    numel = next(iter(vectors.values()))[0].numel()
    count = len(vectors)
    center = torch.empty(numel)
    squares: dict[str, list[float]] = {peer_id: [] for peer_id in vectors}
    for span in cache_strides(numel, count):
        scratch = torch.empty(count + 1, span.stop - span.start)
        rows = [torch.mul(values[span], 1 / norm, out=scratch[i]) for i, (values, norm) in enumerate(vectors.values())]
        middle = median_(rows, scratch[count], out=center[span])
        for peer_id, (values, norm) in vectors.items():
            squares[peer_id].append(_square(torch.add(middle, values[span], alpha=-1 / norm, out=scratch[0])))
    return center, {peer_id: math.sqrt(math.fsum(parts)) for peer_id, parts in squares.items()}

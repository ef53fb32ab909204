"""How a reducer weights its contributors: the tokens that it believes, the comparison of their contributions
(robust.py), and what the user is told about it. Each message appears once."""

import logging
import math
import statistics
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from swarm.averaging.decisions import standing
from swarm.averaging.reduce import robust
from swarm.averaging.reduce.robust import MIN_FOR_DIRECTION, MIN_FOR_NORM, Products, RobustWeighting, usual_cosine
from swarm.averaging.state import agreement, policy, result_size, scaling
from swarm.averaging.state.vectors import Vector
from swarm.config import RunConfig
from swarm.events import Bus, Warning
from swarm.network.access.peer_names import UNKNOWN_NAMES, PeerNames

MIN_CONTRIBUTORS = 3
"""With fewer contributors, the median is not meaningful"""
SLACK = 2.0
"""A peer is believed up to this multiple of its pace, since rounds vary in length and computers have other work"""
PACE_WINDOW_ROUNDS = 8
"""A peer's pace is the median of this many rounds"""
MAX_GAP = 16
"""A peer that was absent is believed to have trained for at most this many rounds"""
MAX_PACED_PEERS = 256
"""Peers whose last contribution is oldest are forgotten first"""
LOG_IF_KEPT_BELOW = 0.5
"""The log names a peer if less than this fraction of its contribution counts"""
MINOR_NORM_LIMIT = 3.0
"""A negligible contribution may have this many times the usual norm per token"""

log = logging.getLogger(__name__)
CLAIM_TOLERANCE = 2.5
"""A claim counts in full up to this multiple of what the size of its contribution suggests"""
HARMLESS_RATIO = 1.5
"""Up to this multiple of the median, a claim hardly changes the progress or the others' weights"""


@dataclass
class _Past:
    last: int
    """The version of the peer's newest contribution"""
    paces: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=PACE_WINDOW_ROUNDS))
    """(version, believed tokens as a multiple of the median, divided by the rounds since the previous contribution)"""


class PaceTracker:
    """How many tokens a peer can plausibly have trained, judged by its earlier rounds.

    Peers report their own tokens, and these decide the weight of a contribution. A peer's pace is its usual number of
    tokens in a round, as a multiple of the median of that round's contributors. So no clock is needed, and peers that
    have seen the same commits come to the same result. A peer is believed up to twice its pace, times the rounds since
    its last contribution, because what misses a round goes into the next one. A peer without earlier rounds is believed
    up to the median, or up to twice the median if most peers have none.

    Only believed tokens count as earlier rounds, so that a lie does not support the next one. A new peer that is really
    nine times as fast as the others is fully believed after some eight rounds.

    The paces of one fragment's contributors, from the commits that this peer has applied."""

    def __init__(self) -> None:
        self._pasts: dict[str, _Past] = {}
        """The past of each peer, the one with the oldest contribution first"""

    def believed(self, tokens: Mapping[str, int], *, version: int) -> dict[str, int]:
        """Peer id -> tokens that are believed, of those that each contributor to the round to `version` claims."""
        if len(tokens) < MIN_CONTRIBUTORS:
            return dict(tokens)
        usual = statistics.median(tokens.values())
        supports = [self._support(peer_id, version) for peer_id in tokens]
        unknown = 1.0 if 2 * supports.count(None) < len(tokens) else SLACK
        return {
            peer_id: max(1, min(count, int(usual * (unknown if support is None else support))))
            for (peer_id, count), support in zip(tokens.items(), supports, strict=True)
        }

    def saw(self, tokens: Mapping[str, int], *, version: int) -> None:
        """Record the claimed tokens of an applied commit. It may replace an earlier commit of the same version."""
        self._forget_since(version)
        believed = self.believed(tokens, version=version)
        usual = statistics.median(tokens.values())
        for peer_id, count in believed.items():
            past = self._pasts.pop(peer_id, None) or _Past(last=version - 1)
            if len(tokens) >= MIN_CONTRIBUTORS:
                rounds = _gap(past, version) if past.paces else 1  # without a pace, it was believed for one round
                past.paces.append((version, count / usual / rounds))
            past.last = version
            self._pasts[peer_id] = past
        while len(self._pasts) > MAX_PACED_PEERS:
            del self._pasts[next(iter(self._pasts))]

    def _support(self, peer_id: str, version: int) -> float | None:
        """The multiple of this round's median up to which a peer is believed; None: it has no earlier rounds."""
        past = self._pasts.get(peer_id)
        if past is None or not past.paces:
            return None
        return SLACK * statistics.median(pace for _, pace in past.paces) * _gap(past, version)

    def _forget_since(self, version: int) -> None:
        for past in self._pasts.values():
            while past.paces and past.paces[-1][0] >= version:
                past.paces.pop()
            past.last = min(past.last, version - 1)


def _gap(past: _Past, version: int) -> int:
    return min(max(version - past.last, 1), MAX_GAP)


def _exceeds(values: Vector, limit: float) -> bool:
    """Whether any magnitude is over the limit. Real work shows it within the first values."""
    return any(float(values[:end].abs().max()) > limit for end in (robust.MIN_STRIDE, None))


class Trust:
    """Weights the contributions to one fragment, at one of its reducers."""

    def __init__(self, run: RunConfig, *, fragment: int, bus: Bus, names: PeerNames = UNKNOWN_NAMES) -> None:
        self._fragment = fragment
        self._bus = bus
        self._trusts = run.trusts
        self._averaging = run.averaging
        self._is_exact = run.averaging.method.is_exact
        self._is_robust = run.averaging.robust and not self._is_exact
        self._measures_work = self._is_robust and run.loop is None
        """The optimizer of a training script can take steps of any length"""
        self._detects_faults = self._measures_work and run.is_private
        self._names = names
        self._paces = PaceTracker()
        self._reported: set[str] = set()

    def believed(self, tokens: Mapping[str, int], *, version: int) -> dict[str, int]:
        """Peer id -> tokens that are believed, of those that each contributor to the round to `version` claims."""
        paced = self._paces.believed(self._compared(tokens), version=version) if self._is_robust else tokens
        return {p: count if self._trusts(p) else paced.get(p, count) for p, count in tokens.items()}

    def _compared(self, tokens: Mapping[str, int]) -> dict[str, int]:
        """The contributors that are compared with each other: all, unless negligible ones would decide the medians."""
        minor = standing.negligible(tokens, self._averaging.tokens_per_round) if self._is_robust else set()
        minor = {peer_id for peer_id in minor if not self._trusts(peer_id)}
        return {p: count for p, count in tokens.items() if p not in minor or 2 * len(minor) < len(tokens)}

    def judge(
        self,
        contributions: Mapping[str, Vector],
        believed: Mapping[str, int],
        warmth: Mapping[str, float],
        claimed: Mapping[str, int] | None = None,
        empty_below: float = 0.0,
        plausible_below: float = 0.0,
        has_roster: bool = False,
        recent: Collection[str] = (),
    ) -> RobustWeighting:
        """The weighting of these contributions. Changes nothing, so it may run in another thread. `warmth`: see
        `policy.counted`; `claimed`: the tokens that the commit will name, by default the believed ones; `empty_below`
        and `plausible_below`: see result_size.py; `has_roster`: of the round; `recent`: see `robust.faulty_peers`.

        An adaptive run gives all drifts the same factor, since a drift already grows with its tokens. Their sum is
        divided by the parallelism, so the result is about as long as the drift of the fastest peer (scaling.py)."""
        claimed = claimed or believed
        with_work = {
            p: claimed[p]
            for p, values in contributions.items()
            if not self._is_robust or self._trusts(p) or _exceeds(values, empty_below * claimed[p] ** 0.5)
        }
        faulty = self._faulty(contributions, claimed, empty_below, plausible_below, recent)
        with_work = {p: count for p, count in with_work.items() if p not in faulty}
        major = self._compared(with_work)
        if len(major) == len(contributions):
            return self._compare(contributions, believed, warmth, claimed, plausible_below, has_roster)
        nothing = dict.fromkeys(contributions, 0.0)
        if not major:
            return RobustWeighting(nothing, nothing)
        warm = {p: warmth[p] for p in major if p in warmth}
        values = {p: contributions[p] for p in major}
        found = self._compare(values, {p: believed[p] for p in major}, warm, major, plausible_below, has_roster)
        factors = nothing | found.factors
        kept = nothing | found.kept
        norm_per_token = statistics.median(float(contributions[p][:].norm()) / count for p, count in major.items())
        for p in with_work.keys() - major.keys():
            norm = float(contributions[p][:].norm())
            kept[p] = min(1.0, MINOR_NORM_LIMIT * norm_per_token * claimed[p] / norm) if norm else 0.0
            share = max(major.values()) if self._averaging.pace.sums_drifts else claimed[p]
            factors[p] = kept[p] * share / sum(major.values())
        return replace(found, factors=factors, kept=kept, faulty=faulty)

    def _faulty(
        self,
        contributions: Mapping[str, Vector],
        tokens: Mapping[str, int],
        empty_below: float,
        plausible_below: float,
        recent: Collection[str],
    ) -> frozenset[str]:
        if not self._detects_faults or len(contributions) < 2:
            return frozenset()
        sizes = {peer_id: result_size.size_of(values) for peer_id, values in contributions.items()}
        usual = result_size.EMPTY_RATIO * empty_below * max(tokens.values()) ** 0.5
        faulty = robust.faulty_peers(sizes, tokens, usual=usual, recent=recent)
        if self._averaging.method.is_long:  # no peer learns such a text so well that its steps become short
            return faulty
        return frozenset(peer_id for peer_id in faulty if sizes[peer_id] >= plausible_below)

    def _compare(
        self,
        contributions: Mapping[str, Vector],
        believed: Mapping[str, int],
        warmth: Mapping[str, float],
        claimed: Mapping[str, int],
        plausible_below: float,
        has_roster: bool,
    ) -> RobustWeighting:
        is_sum = self._averaging.pace.sums_drifts
        trusted = [peer_id for peer_id in believed if self._trusts(peer_id)]
        products = None
        supported = claimed
        if self._measures_work and len(contributions) >= MIN_CONTRIBUTORS:
            products = robust.inner_products(contributions)
            supported = supported_tokens(products, claimed, warmth, has_roster=has_roster)
        weights = {p: 1 if is_sum else min(count, supported[p]) for p, count in believed.items()}
        shares = policy.contribution_shares(weights, warmth, trusted)
        weighting = robust.plain(shares)
        if self._averaging.robust:
            weighting = robust.robust_weighting(
                contributions, believed, shares, warmth, exact=self._is_exact, trusted=trusted, products=products
            )
        large = weighting.too_large if plausible_below else ()
        if large and all(result_size.size_of(contributions[peer_id]) < plausible_below for peer_id in large):
            weighting = robust.plain(shares)
        if products is not None:
            weighting = replace(weighting, supported=supported, cosines=cosines(products, supported))
        if not is_sum:
            return weighting
        included = [supported[peer_id] for peer_id, kept in weighting.kept.items() if kept]
        return weighting.scaled(len(included) / scaling.parallelism(included))

    def say(self, weighting: RobustWeighting, *, version: int, plausible: Collection[str] = ()) -> None:
        """Report what is unusual: a warning for each peer that is left out, and a log line for each one that is
        limited. No peer is reported as left out in the first round of a run, in which a peer that started before the
        others has rightly learned far more. Nor is one whose size is `plausible` for the run's learning rate: at the
        end of a run the rate reaches zero sooner at some peers, and any work is large compared with theirs."""
        abnormal = weighting.too_large.difference(plausible) | weighting.faulty
        if self._is_robust and len(weighting.kept) < MIN_FOR_DIRECTION:
            self._report_too_few(len(weighting.kept))
        for peer_id, kept in weighting.kept.items():
            if peer_id in abnormal and version > 1 and self._is_news(f"left out {peer_id}"):
                self._bus.emit(
                    Warning(
                        f"what {self._names.of(peer_id)} contributes to fragment {self._fragment} has an abnormal size"
                        " and is left out; if it is yours, look at its loss. It can also happen for a while after a"
                        f" crash{self._names.remedy(peer_id)}"
                    )
                )
            elif kept < LOG_IF_KEPT_BELOW and peer_id not in abnormal and self._is_news(f"limit {peer_id}"):
                log.info(
                    "fragment %d: only %.0f %% of what %s contributes counts: it differs from the others' work",
                    self._fragment,
                    100 * kept,
                    peer_id[-6:],
                )

    def record(self, tokens: Mapping[str, int], *, version: int) -> None:
        """Remember the tokens that each peer claimed in the commit of `version`."""
        self._paces.saw(self._compared(tokens), version=version)

    def _report_too_few(self, contributors: int) -> None:
        if contributors == MIN_FOR_DIRECTION - 1 and self._is_news("three"):
            log.info(
                "fragment %d: three contributors: their sizes can be compared, but not their directions, which"
                " takes four",
                self._fragment,
            )
        elif contributors == 2 and self._is_news("two"):
            log.info(
                "fragment %d: two contributors: that is too few to compare them, so both count in full", self._fragment
            )

    def _is_news(self, words: str) -> bool:
        if words in self._reported or len(self._reported) > 4 * policy.MAX_MEMBERS:
            return False
        self._reported.add(words)
        return True


def supported_tokens(
    products: Products, claimed: Mapping[str, int], warmth: Mapping[str, float], *, has_roster: bool = False
) -> dict[str, int]:
    """Peer id -> its claim, or the tokens that its norm suggests if the claim is far higher.

    A drift grows with the root of its tokens if it is all noise, and with the tokens if it is all signal. Each peer
    gets the more favorable of the two estimates, and a new one is allowed the short steps of its `warmth`. An
    optimizer also takes short steps after each start, so a harmless claim is doubted only if it could win a seat."""
    norms = _usable_norms(products)
    supported = dict(claimed)
    if len(norms) < MIN_FOR_NORM:
        return supported
    harmless = 0 if has_roster else HARMLESS_RATIO * statistics.median_low(claimed.values())
    for peer_id, norm in norms.items():
        ratios = {other: norm / warmth.get(peer_id, 1.0) / norms[other] for other in norms if other != peer_id}
        estimate = statistics.median_high(claimed[other] * max(ratio, ratio**2) for other, ratio in ratios.items())
        if claimed[peer_id] > max(harmless, CLAIM_TOLERANCE * estimate):
            supported[peer_id] = max(1, round(estimate))
    return supported


def cosines(products: Products, tokens: Mapping[str, int]) -> dict[str, float]:
    """Peer id -> the median cosine of its contribution with those of the faster peers. Empty if there are too few."""
    compared = {peer_id: tokens[peer_id] for peer_id in _usable_norms(products)}
    witnesses = agreement.witnesses(compared)
    found = {peer_id: usual_cosine(peer_id, witnesses, products) for peer_id in compared if witnesses}
    return {peer_id: cosine for peer_id, cosine in found.items() if math.isfinite(cosine)}


def _usable_norms(products: Products) -> dict[str, float]:
    return {peer_id: math.sqrt(row[peer_id]) for peer_id, row in products.items() if 0 < row[peer_id] < math.inf}

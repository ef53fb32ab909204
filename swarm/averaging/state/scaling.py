"""How a run with `averaging.adaptive` follows the peers that contribute to it.

The run config describes a run of one peer. Everything else is a function of the *parallelism* P of a commit: its tokens
divided by those of its largest contribution. Four equal peers have P = 4, and speeds of 30:1:1 give P = 1.07. With
P = 1 the run is a plain training loop.

To first order, the sum of P drifts is the drift of one peer that has trained on all their tokens. The sum overshoots in
directions of high curvature, in which each peer has already reached the minimum. So the swarm takes `speed_up(P)` times
the step of one peer, which levels off like the gain of a larger batch (https://arxiv.org/abs/1812.06162), and the same
factor converts tokens into progress. More peers therefore end the run sooner, and make up for their diminishing returns
with more tokens.

The longer a round is, the more of the error each peer removes by itself, and the later the average arrives, since the
next round is trained while this one travels. A multiple of the average then overshoots in most directions. So from
format 4 on, the speed-up of a commit times the share of the run that it covers is at most `Limits.round_share`. On slow
lines both learning rates and the progress thus shrink together, down to those of one peer.

A short run differs in three ways, all of which follow from its `length_share`. Its critical batch size is small, since
a task needs some number of sequential steps that no batch size replaces. Its dominant directions are still far from
their minimum, so whitening, which shrinks them, would leave the model undertrained. And it gains more from a higher
inner learning rate than from a longer outer step.

With `averaging.long_run`, the critical batch size keeps growing with the run, and long_run.py applies the speed-up.

Results that enter the state use only the basic operations of IEEE 754, which give the same bits everywhere (I1).
The constants were chosen with `scripts/bench.py speed-up`.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.rules import rules_of
from swarm.config import RunConfig


class Limits(NamedTuple):
    critical_peers: float
    """critical batch size, in batches of one peer: the speed-up approaches this value plus one"""
    round_share: float
    """a round that covers this share of the run gains nothing from several peers"""

    def speed_up(self, peers: float) -> float:
        """Progress of a swarm with parallelism `peers` and short rounds, as a multiple of that of its fastest peer."""
        return (self.critical_peers + 1) * peers / (self.critical_peers + peers)


FORMAT_3_LIMITS = Limits(critical_peers=9.0, round_share=math.inf)
FULL_LIMITS = Limits(critical_peers=9.0, round_share=0.3)
LORA_LIMITS = Limits(critical_peers=24.0, round_share=0.1)
"""adapters tolerate a higher speed-up than all weights in short rounds, and overshoot sooner in long ones"""
STEPS_PER_SQUARED_PEER = 36
"""with `averaging.long_run`, the critical batch size grows with the square root of the run's steps"""
MOMENTUM_ROUND_SHARE = 0.05
"""`Limits.round_share` of such a run, whose momentum takes several rounds to apply an average"""
LONG_RUN_STEPS = 800
"""a run with fewer steps is short"""
INNER_SHARE = 0.25
"""share of the additional step length that comes from a higher inner learning rate in a long run; the outer step adds
the rest"""
WHITENING_PARALLELISM = 1.5
"""contributions are whitened from this parallelism on. A single peer learns less with whitening"""
LONE_ROUNDS = 20
"""rounds in a run of one peer, which needs them only for checkpoints, validation and newcomers"""


def parallelism(tokens: Iterable[float]) -> float:
    """The sum of these token counts divided by the largest; 1 if there are none."""
    counts = sorted(tokens)
    return sum(counts) / counts[-1] if counts and counts[-1] > 0 else 1.0


def last_contributions(history: ContributorHistory) -> dict[str, int]:
    """Progress of each contributor to the newest commit, by peer id."""
    newest = max((entry.version for entry in history), default=0)
    return {entry.peer_id: entry.tokens for entry in history if entry.version == newest}


def last_parallelism(history: ContributorHistory) -> float:
    return parallelism(last_contributions(history).values())


def _steps_of(run: RunConfig) -> float:
    return run.train.total_tokens / (run.train.sequence_length * run.train.batch_sequences)


def length_share(run: RunConfig) -> float:
    """The steps of the run as a share of `LONG_RUN_STEPS`, at most 1. Format 3 treats every run as long."""
    return min(1.0, _steps_of(run) / LONG_RUN_STEPS) if rules_of(run).limits_speed_up else 1.0


def limits_of(run: RunConfig) -> Limits:
    """The square is a fit to the speed-ups at which short runs end at the score of one peer."""
    if not rules_of(run).limits_speed_up:
        return FORMAT_3_LIMITS
    if run.averaging.long_run:
        return Limits(math.sqrt(_steps_of(run) / STEPS_PER_SQUARED_PEER), MOMENTUM_ROUND_SHARE)
    limits, share = FULL_LIMITS if run.model.lora is None else LORA_LIMITS, length_share(run)
    short = LORA_LIMITS.critical_peers * share * share
    return limits._replace(critical_peers=min(limits.critical_peers, short))


def speed_up_of(run: RunConfig, tokens: Collection[float]) -> float:
    """The speed-up of a commit whose contributions have these token counts. It advances the run by this multiple of
    the largest one, which is why the limit has a square root."""
    if not run.averaging.adaptive:  # such a run counts every token
        return min(_short_round_speed_up(run, tokens), _allowed_speed_up(run, sum(tokens)))
    return min(_short_round_speed_up(run, tokens), math.sqrt(_allowed_speed_up(run, max(tokens, default=0))))


def last_speed_up(run: RunConfig, history: ContributorHistory) -> float:
    """The speed-up of the newest commit, from the progress that it made."""
    last = last_contributions(history).values()
    return min(_short_round_speed_up(run, last), _allowed_speed_up(run, sum(last)))


def _short_round_speed_up(run: RunConfig, tokens: Collection[float]) -> float:
    return limits_of(run).speed_up(parallelism(tokens))


def _allowed_speed_up(run: RunConfig, progress: float) -> float:
    return max(1.0, limits_of(run).round_share * run.train.total_tokens / max(1, progress))


def efficiency(run: RunConfig, speeds: Collection[float]) -> float:
    """Progress per trained token of peers with these speeds, if rounds have their usual length. At most 1."""
    fastest = max(speeds, default=0) or 1.0
    tokens = [run.averaging.tokens_per_round * speed / fastest for speed in speeds]
    return speed_up_of(run, tokens) / parallelism(tokens)


def pending_progress(run: RunConfig, tokens: Collection[float]) -> float:
    """What contributions with these token counts would add to the run's token count."""
    return sum(tokens) * (speed_up_of(run, tokens) / parallelism(tokens))


def progress_of(run: RunConfig, tokens: Mapping[str, int]) -> dict[str, int]:
    """What each contribution to a commit adds to the run's token count, by peer id."""
    factor = speed_up_of(run, tokens.values()) / parallelism(tokens.values())
    return {peer_id: max(1, round(count * factor)) for peer_id, count in tokens.items()}


def progress_per_token(run: RunConfig, history: ContributorHistory, peer_id: str) -> float:
    """Expected progress of the whole swarm for each token that this peer trains, judged by the newest commit."""
    last = last_contributions(history)
    if peer_id not in last:
        return 1.0
    return max(last.values()) / last[peer_id] * last_speed_up(run, history)


def inner_rate_scale(run: RunConfig, history: ContributorHistory) -> float:
    """Factor on the learning rate of the inner steps that follow the newest commit."""
    share = 1 - (1 - INNER_SHARE) * length_share(run)
    return 1 + share * (last_speed_up(run, history) - 1)


def outer_rate(run: RunConfig, history: ContributorHistory, tokens: Collection[float]) -> float:
    """Learning rate of the outer step for the commit that follows `history` and has these token counts. Contributions
    that were not whitened overshoot sooner, so they get a shorter step."""
    rate = max(1.0, speed_up_of(run, tokens) / inner_rate_scale(run, history))
    return rate if whitens(history) else math.sqrt(rate)


def whitens(history: ContributorHistory) -> bool:
    return last_parallelism(history) >= WHITENING_PARALLELISM


def whitening_bound(run: RunConfig) -> float:
    """The largest factor by which whitening changes a singular value: about 1 in a very short run."""
    share = length_share(run)
    return 1 / (1 - share * share) if share < 1 else math.inf


def is_round_due(run: RunConfig, pending: Collection[float], *, fragment: int, version: int, tokens: int) -> bool:
    """Whether to open a round of a fragment that has `tokens` at `version`, if its holders have trained `pending`.

    A round is due when the fastest holder has trained `tokens_per_round`, or when it would complete the run. The first
    round of each fragment has a different length, so that fragments take turns on the uplink."""
    length, left = run.averaging.tokens_per_round, run.train.total_tokens - tokens
    if parallelism(pending) == 1:
        length = max(length, run.train.total_tokens // LONE_ROUNDS)
    if version == 0:
        length = length * (fragment + 1) // run.fragments
    return max(pending) >= length or 0 < left <= pending_progress(run, pending)

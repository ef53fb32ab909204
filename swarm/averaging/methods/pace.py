"""When a round is due, and how far it advances the run."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.policy import target_tokens
from swarm.averaging.state.scaling import Limits, last_contributions, parallelism
from swarm.config import RunConfig
lazy from swarm.averaging.state.global_state import GlobalState

LONE_ROUNDS = 20
"""Rounds in an adaptive run of one peer, which needs them only for checkpoints, validation and newcomers"""


@dataclass(frozen=True)
class Pace:
    """The fixed pace: every token counts, and a round has `tokens_per_round` of all peers together."""

    run: RunConfig
    limits: Limits

    def is_round_due(self, pending: Collection[float], *, fragment: int, version: int, tokens: int) -> bool:
        """Whether to open a round of a fragment with `tokens` at `version`, whose holders have trained `pending`."""
        staggered = not self.run.averaging.method.is_lockstep
        target = target_tokens(self.run, fragment=fragment, version=version, tokens=tokens, staggered=staggered)
        return sum(pending) >= target

    def efficiency(self, tokens: Collection[float]) -> float:
        """Progress per trained token of a commit whose contributions have these token counts. At most 1."""
        return 1.0

    def pending_progress(self, tokens: Collection[float]) -> float:
        """What contributions with these token counts would add to the run's token count."""
        return sum(tokens) * self.efficiency(tokens)

    def progress(self, tokens: Mapping[str, int]) -> Mapping[str, int]:
        """What each contribution to a commit adds to the run's token count, by peer id."""
        return tokens

    def expected_tokens(self, state: GlobalState, peer_id: str, pending: int) -> int:
        """The run's token count, as a peer with `pending` tokens can estimate it without hearing from the others."""
        return state.tokens

    def credible_tokens(self, states: Collection[GlobalState]) -> int:
        """The most pending tokens that are believed of others: one round, which a slow line can make much longer."""
        last_rounds = (sum(last_contributions(state.contributor_history).values()) for state in states)
        return max([self.run.averaging.tokens_per_round, *last_rounds])

    def speed_up(self, tokens: Collection[float]) -> float:
        """The speed-up of a commit whose contributions have these token counts."""
        return min(self.limits.speed_up(parallelism(tokens)), self._allowed_speed_up(sum(tokens)))

    def last_speed_up(self, history: ContributorHistory) -> float:
        """The speed-up of the newest commit, from the progress that it made."""
        last = last_contributions(history).values()
        return min(self.limits.speed_up(parallelism(last)), self._allowed_speed_up(sum(last)))

    def _allowed_speed_up(self, progress: float) -> float:
        return max(1.0, self.limits.round_share * self.run.train.total_tokens / max(1, progress))


class AdaptivePace(Pace):
    """The run config describes one peer, and a commit advances the run by its speed-up times its largest contribution.
    More peers therefore end the run sooner, and make up for their diminishing returns with more tokens."""

    def is_round_due(self, pending: Collection[float], *, fragment: int, version: int, tokens: int) -> bool:
        """Whether a round is due, which it is when the fastest holder has trained `tokens_per_round`, or when it would
        complete the run."""
        total = self.run.train.total_tokens
        length = self.run.averaging.tokens_per_round
        if parallelism(pending) == 1:
            length = max(length, total // LONE_ROUNDS)
        if version == 0:  # so that the uploads of the fragments are staggered
            length = length * (fragment + 1) // self.run.fragments
        return max(pending) >= length or 0 < total - tokens <= self.pending_progress(pending)

    def efficiency(self, tokens: Collection[float]) -> float:
        return self.speed_up(tokens) / parallelism(tokens)

    def progress(self, tokens: Mapping[str, int]) -> Mapping[str, int]:
        factor = self.efficiency(tokens.values())
        return {peer_id: max(1, round(count * factor)) for peer_id, count in tokens.items()}

    def expected_tokens(self, state: GlobalState, peer_id: str, pending: int) -> int:
        """Estimate the run's token count. Statuses are too rare for rounds of a few steps, so the others are assumed to
        keep pace with this peer."""
        last = last_contributions(state.contributor_history)
        if peer_id not in last:
            return state.tokens + pending
        per_token = max(last.values()) / last[peer_id] * self.last_speed_up(state.contributor_history)
        return state.tokens + int(pending * per_token)

    def credible_tokens(self, states: Collection[GlobalState]) -> int:
        """The most pending tokens that are believed of others: one configured round. `expected_tokens` covers longer
        rounds."""
        return self.run.averaging.tokens_per_round

    def speed_up(self, tokens: Collection[float]) -> float:
        """The progress itself grows with the speed-up, which is why the limit has a square root."""
        allowed = self._allowed_speed_up(max(tokens, default=0))
        return min(self.limits.speed_up(parallelism(tokens)), math.sqrt(allowed))

"""The method of fine-tunes: SGD without momentum on whitened drifts, at an adaptive pace.

The inner and the outer learning rate together rise by the speed-up (scaling.py), so one peer is a plain training loop.

A short run differs in three ways, all of which follow from its `length_share`. Its critical batch size is small, since
a task needs some number of sequential steps that no batch size replaces. Its dominant directions are still far from
their minimum, so whitening, which shrinks them, would leave the model undertrained. And it gains more from a higher
inner learning rate than from a longer outer step.

The constants were chosen with `scripts/bench.py speed-up`. launch/settings.py applies the defaults.

Measured with four simulated peers and one seed, in right answers on banking77 unless said otherwise:

- Whitening: pythia-14m gets 75.2 %, and 65.0 % if only the inner rate is scaled. Eight peers with LoRA get 73 %, and
  63 % without whitening. But in 113 steps, SmolLM2-135M gets 38.5 % with it and 44.8 % without.
- Too high a speed-up undertrains: SmolLM2-135M gets 66.0 % alone in 195 steps, 62.0 % at 2.2 and 57.4 % at 3.6. Too low
  a one overfits: pythia-14m ends 172 steps of nl2bash at a loss of 3.05 alone, 3.09 at 1.6 and 3.18 at 1. Rates beyond
  the speed-up give 3.36.
- With the momentum of long rounds, adapters in rounds of two to four steps end over 15 % above one process's loss.
"""

import math
from collections.abc import Collection

from swarm.averaging.methods.base import Method, RoundResult, Stepped, descend
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.scaling import Limits, last_parallelism
from swarm.config import RunConfig
lazy from swarm.averaging.state.global_state import GlobalState
lazy from swarm.averaging.state.layout import FragmentLayout
lazy from swarm.averaging.state.whitening import NARROW_COLUMNS, Whitening

FULL_LIMITS = Limits(critical_peers=9.0, round_share=0.3)
LORA_LIMITS = Limits(critical_peers=24.0, round_share=0.1)
"""Adapters tolerate a higher speed-up than all weights in short rounds, and overshoot sooner in long ones"""
SHORT_RUN_STEPS = 800
"""A run with fewer steps is short"""
INNER_SHARE = 0.25
"""The share of the additional step length that comes from the inner learning rate, unless the run is short"""
WHITENING_PARALLELISM = 1.5
"""Contributions are whitened from this parallelism on. A single peer learns less with whitening"""
PEER_BETAS = (0.5, 0.998)
"""A peer takes few steps between rounds, so its first moment must adapt quickly. It sees a rare token less often than a
single process would, so its second moment needs a longer memory"""
LORA_RATE, LORA_RATE_SIZE, RATE_EXPONENT = 7e-4, 10_000_000, 0.35
"""LoRA's learning rate at this value of layers times squared width (135 M parameters), and the exponent with which it
decreases for larger models: 1.7e-4 for 8 B parameters"""
LORA_LEARNING_RATES = 10
"""LoRA's learning rate, as a multiple of the one for all weights (https://thinkingmachines.ai/blog/lora/)"""
HIGHEST_LORA_RATE, HIGHEST_FULL_RATE = 1e-3, 2e-4
SHORTEST_ROUND_STEPS, LONGEST_ROUND_STEPS, USUAL_ROUNDS = 4, 20, 200
"""Shorter rounds would allow a short run a higher speed-up, which leaves each peer too few steps to learn the task"""
FULL_ROUND_TOKENS, FEWEST_ROUNDS = 4096, 20
"""A round of all weights costs as much CPU time as training about a thousand tokens. This is therefore its minimum
length, unless the run would have too few rounds"""


class FineTune(Method):
    @property
    def length_share(self) -> float:
        """The steps of the run as a share of `SHORT_RUN_STEPS`, at most 1."""
        return min(1.0, self.run.train.steps / SHORT_RUN_STEPS)

    @property
    def limits(self) -> Limits:
        """The limits on the speed-up. The square is a fit to the speed-ups at which short runs end at the score of one
        peer."""
        limits = FULL_LIMITS if self.run.model.lora is None else LORA_LIMITS
        short = LORA_LIMITS.critical_peers * self.length_share * self.length_share
        return limits._replace(critical_peers=min(limits.critical_peers, short))

    def inner_scale(self, history: ContributorHistory) -> float:
        share = 1 - (1 - INNER_SHARE) * self.length_share
        return 1 + share * (self.pace.last_speed_up(history) - 1)

    def whitening(self, tokens: int, history: ContributorHistory) -> Whitening | None:
        if not whitens(history):
            return None
        share = self.length_share
        bound = 1 / (1 - share * share) if share < 1 else math.inf
        return Whitening(NARROW_COLUMNS, bound)

    def outer_step(self, state: GlobalState, result: RoundResult, layout: FragmentLayout) -> Stepped:
        change = result.average.mul_(self.outer_rate(state, result.trained))
        return descend(state.weights, change), ()

    def outer_rate(self, state: GlobalState, trained: Collection[int]) -> float:
        """The part of the speed-up that the inner learning rate leaves to the outer step. It is 1 for a lone peer."""
        rate = max(1.0, self.pace.speed_up(trained) / self.inner_scale(state.contributor_history))
        # Contributions that were not whitened overshoot sooner.
        return rate if whitens(state.contributor_history) else math.sqrt(rate)


def whitens(history: ContributorHistory) -> bool:
    return last_parallelism(history) >= WHITENING_PARALLELISM


def choose_rate(*, layers: int, width: int, lora: bool) -> float:
    rate = LORA_RATE * (LORA_RATE_SIZE / (layers * width**2)) ** RATE_EXPONENT
    rate = min(rate, HIGHEST_LORA_RATE) if lora else min(rate / LORA_LEARNING_RATES, HIGHEST_FULL_RATE)
    return float(f"{rate:.2g}")


def choose_round_tokens(run: RunConfig) -> int:
    train = run.train
    step = train.step_tokens
    tokens = min(max(train.total_tokens // USUAL_ROUNDS, SHORTEST_ROUND_STEPS * step), LONGEST_ROUND_STEPS * step)
    if run.model.lora is None:
        tokens = max(tokens, min(FULL_ROUND_TOKENS, train.total_tokens // FEWEST_ROUNDS))
    return tokens // step * step

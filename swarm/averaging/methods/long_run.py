"""Long runs use Muon inside, and outer Nesterov momentum that follows the speed-up (scaling.py).

Together, the inner and the outer step move the weights `speed_up` times as far as one peer would. The inner learning
rate rises by the fourth root of that factor, and the rest is the *gain* of the outer step: Nesterov momentum m applies
each average 1 / (1 - m) times in all. Spread over several rounds, the longer step stays stable even if results arrive a
round late, but a higher gain would follow the loss too slowly. A peer that trains alone has no outer momentum.

The schedule lowers only the inner rate, which also reduces the noise in the weights at which peers take gradients.

Within one round, each peer already reaches the minimum for norms, biases and the logits of frequent tokens, so a gain
would make them oscillate. Vectors therefore get no momentum, and the LM head only a part of it.

Contributions are not whitened, since Muon has whitened each step already. New runs add lookahead.py.
"""

import math
from collections.abc import Collection, Iterator
from typing import NamedTuple

lazy import torch
lazy from torch import Tensor

from swarm.averaging.methods.base import Method, NewRun, RoundResult, Stepped
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.scaling import Limits
from swarm.config import RunConfig
lazy from swarm.averaging.state.global_state import GlobalState
lazy from swarm.averaging.state.layout import FragmentLayout
lazy from swarm.codec.compiled import arithmetic_for

RATE_AT_WIDTH_1 = 0.034
EMBEDDING_RATE = 1.5
VECTOR_RATE = 0.25
"""Norms that move quickly oscillate when results arrive late."""
MUON_MOMENTUM = 0.9
"""The usual 0.95 delays a gradient by more than a round, which adds to the delays of results and of outer momentum."""
PRETRAINING_TOKENS_PER_PARAMETER = 20
"""A shorter run on trained weights has a lower learning rate, since it could not relearn what a high one destroys."""
DECAY_PER_RUN = 2.2
"""This is the learning rate times the weight decay times the steps, so that weights decay equally in runs of any
length."""
PRETRAINED_DECAY_PER_RUN = 0.14
"""Trained weights have to last, since the run may be too short to learn them again."""
PLATEAU = 0.4


class RoundDefaults(NamedTuple):
    """A run has `usual_count` rounds, if each of them then has between `fewest_steps` and `most_steps`."""

    bits: int
    fewest_steps: int
    most_steps: int
    usual_count: int
    highest_count: int
    """More rounds would only cost traffic, so they grow beyond `most_steps`."""


class LongRun(Method):
    """Is the method of runs that are long enough for outer momentum."""

    num_buffers = 1
    buffer_bytes = 1
    rounds = RoundDefaults(bits=2, fewest_steps=13, most_steps=30, usual_count=4000, highest_count=16_000)
    steps_per_squared_peer = 36
    """The critical batch size grows with the square root of the run's steps."""
    round_share = 0.05
    """The share is less than in a fine-tune, since momentum takes several rounds to apply an average."""
    lm_head_share = 0.25
    """The LM head takes this share of the momentum's step."""

    @property
    def limits(self) -> Limits:
        return Limits(math.sqrt(self.run.train.steps / self.steps_per_squared_peer), self.round_share)

    def gain(self, speed_up: float) -> float:
        """Return the speed-up to the power 3/4. It uses square roots, because `pow` is not rounded alike everywhere."""
        return math.sqrt(speed_up * math.sqrt(speed_up))

    def inner_scale(self, history: ContributorHistory) -> float:
        """Return the factor on the inner learning rate, which is the part of the speed-up that the gain leaves."""
        speed_up = self.pace.last_speed_up(history)
        return speed_up / self.gain(speed_up)

    def momentum(self, state: GlobalState, trained: Collection[int]) -> float:
        # The inner rate was chosen for the previous speed-up, so a higher one may count only from the next round on.
        """Return the outer momentum of a round in which the members have trained these numbers of tokens."""
        speed_up = min(self.pace.last_speed_up(state.contributor_history), self.pace.speed_up(trained))
        return 1 - 1 / self.gain(speed_up)

    def outer_step(self, state: GlobalState, result: RoundResult, layout: FragmentLayout) -> Stepped:
        """Apply a round's average to the global weights, with Nesterov momentum.

        Args:
            state: The fragment's state before the round. It does not change.
            result: The round's average, whose memory is reused for the new weights.
            layout: The positions of the tensors in the fragment's flat vectors.

        Returns:
            The new weights, and the new momentum as the only buffer.
        """
        beta = 0.0 if result.restart else self.momentum(state, result.trained)
        weights = state.weights[:]
        momentum = state.buffers[0][:]
        average = result.average
        velocity = torch.empty_like(average)
        step = arithmetic_for(average).nesterov_step
        for span, share in self._velocity_shares(layout):
            step(weights[span], momentum[span], average[span], beta, share, velocity[span])
        return average, (velocity,)

    def add_velocity(self, values: Tensor, velocity: Tensor, layout: FragmentLayout, *, times: float = 1.0) -> Tensor:
        """Return `values` plus each tensor's share of `velocity`, as a new tensor."""
        result = torch.empty_like(values)
        for span, share in self._velocity_shares(layout):
            factor = times * share
            mantissa, _ = math.frexp(abs(factor))
            if mantissa in (0.0, 0.5):  # the product is exact, so fusing it changes no bit (I1)
                torch.add(values[span], velocity[span], alpha=factor, out=result[span])
            else:
                torch.add(values[span], velocity[span] * factor, out=result[span])
        return result

    def _velocity_shares(self, layout: FragmentLayout) -> Iterator[tuple[slice, float]]:
        """Yield consecutive spans of the layout, and the share of the momentum's step that each takes."""
        end = 0
        for slot in layout.slots:
            if len(slot.shape) >= 2:
                if end < slot.start:
                    yield slice(end, slot.start), 0.0
                end = slot.start + slot.numel
                share = self.lm_head_share if slot.is_lm_head else 1.0
                yield slice(slot.start, end), share
        if end < layout.numel:
            yield slice(end, layout.numel), 0.0

    def with_defaults(self, new: NewRun) -> RunConfig:
        """Return the run with the defaults of a long run, which describe one peer. `scripts/bench.py worth` measures
        the result."""
        run = _with_inner_steps(self.run, new)
        return _with_rounds(run, new, self.rounds)


def _with_inner_steps(run: RunConfig, new: NewRun) -> RunConfig:
    total = run.train.total_tokens
    rate = RATE_AT_WIDTH_1 / math.sqrt(new.width)
    if new.is_pretrained:
        rate *= math.sqrt(min(1.0, total / new.parameters / PRETRAINING_TOKENS_PER_PARAMETER))
    run = new.fill(run, "train", learning_rate=float(f"{rate:.2g}"))
    decay_per_run = PRETRAINED_DECAY_PER_RUN if new.is_pretrained else DECAY_PER_RUN
    weight_decay = min(0.1, decay_per_run * run.train.step_tokens / total / run.train.learning_rate)
    run = new.fill(
        run,
        "train",
        optimizer="muon",
        betas=(0.8, 0.998),
        embedding_rate=EMBEDDING_RATE,
        vector_rate=VECTOR_RATE,
        weight_decay=float(f"{weight_decay:.2g}"),
        warmup_tokens=total * 3 // 100,
        plateau=PLATEAU,
        final_learning_rate=0.0,
        ramp_steps=5,
    )
    if run.train.optimizer == "muon":
        run = new.fill(run, "train", muon_momentum=MUON_MOMENTUM)
    return run


def _with_rounds(run: RunConfig, new: NewRun, rounds: RoundDefaults) -> RunConfig:
    step = run.train.step_tokens
    steps = run.train.total_tokens // step
    round_steps = max(steps // rounds.usual_count, rounds.fewest_steps)
    round_steps = min(round_steps, rounds.most_steps)
    round_steps = max(round_steps, steps // rounds.highest_count)
    tokens = step * round_steps
    has_own_rounds = "averaging.tokens_per_round" in new.given and run.averaging.tokens_per_round != tokens
    return new.fill(
        run,
        "averaging",
        # An adaptive run would take a round length that was meant for the whole swarm as that of one peer.
        adaptive=run.averaging.adaptive or not has_own_rounds,
        tokens_per_round=tokens,
        bits=rounds.bits,
        last_bits=2,
        error_feedback=1.0,
        fine_embeddings=False,
        warm_steps=0,
    )

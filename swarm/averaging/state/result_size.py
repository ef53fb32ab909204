"""How large the result of a round may be, so that one faulty or malicious reducer cannot overwrite the weights.

The limit is a multiple of the usual size of recent results, which the state keeps, or of what the inner steps of the
longest contribution can move, whichever is larger. The second term covers the first round, warm-up, and a long round
after a short one.

An honest reducer scales a larger average down to the limit, and the rest stays in the contributors' drifts. So the
limit never stops a round, and a result beyond `TOLERATED` times the limit proves that its reducer is wrong.

Sizes are computed from maxima, order statistics and exactly rounded sums, so they have the same bits everywhere (I1).
"""

import math
from collections.abc import Collection, Iterable

import torch

from swarm.averaging.methods import method_of
from swarm.averaging.state import vectors
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.vectors import LazyVector, Vector
from swarm.codec.compiled import arithmetic_for
from swarm.codec.quantise import BLOCK_VALUES
from swarm.config import RunConfig

RESULT_GROWTH = 8.0
"""The limit, as a multiple of the usual size"""
STEP_REACH = 32.0
"""The limit after n inner steps, as a multiple of the learning rate times sqrt(n). Pure noise reaches about 3, and
the whitened drift of a fine-tuning run has reached 14"""
SIZE_DECAY = 0.75
"""The usual size falls by at most this factor in a round"""
MAX_FEEDBACK_SHARE = 0.5
"""A reducer discards error feedback that is larger than this share of the limit"""
EMPTY_RATIO = 1000.0
"""A contribution is empty if it is this many times smaller than usual for its tokens"""
TOLERATED = 2.0
"""This factor leaves room for the error feedback and for quantization"""


def size_of(values: Vector) -> float:
    """The root mean square of the largest magnitude in each block of `values`, fp32 [numel]."""
    return size_of_peaks(block_peaks(values))


def size_of_peaks(peaks: torch.Tensor) -> float:
    """The size of the values that have these `block_peaks`, as `size_of` gives it."""
    peaks = peaks.double()
    return math.sqrt(math.fsum((peaks * peaks).tolist()) / len(peaks))


def usual_size(before: float, peaks: torch.Tensor) -> float:
    """The usual size after a commit whose average has these `block_peaks`. It is the median over the blocks that have
    changed, so reducers of less than half of them cannot raise it."""
    changed = peaks[peaks > 0]
    return max(SIZE_DECAY * before, float(changed.median()) if len(changed) else 0.0)


def size_limit(run: RunConfig, state: GlobalState, tokens: Iterable[int], members: Collection[str] = ()) -> float:
    """The largest size of an average of contributions with these `tokens`, in a round of `members` after `state`."""
    if run.averaging.method.is_exact or run.is_buffer_fragment(state.fragment):
        return math.inf  # no learning rate bounds gradients or buffers
    if run.loop and members and all(map(run.trusts, members)):
        return math.inf  # a script's optimizer can take steps of any length, whatever its learning rate was at first
    train = run.train
    rate = train.learning_rate * max(1.0, train.embedding_rate)
    rate *= method_of(run).inner_scale(state.contributor_history)
    step_tokens = 1 if run.loop else train.step_tokens  # a script on one GPU can join the run of a larger node
    steps = max(1.0, max(tokens) / step_tokens)
    return max(RESULT_GROWTH * state.control.result_size, STEP_REACH * rate * math.sqrt(steps))


def plausible_below(run: RunConfig, limit: float) -> float:
    """The size up to which a contribution counts even if the others are far smaller, given the round's `size_limit`.
    Where members bring different texts, the others may simply have learned theirs."""
    return limit if run.is_private and run.train.epochs and limit < math.inf else 0.0


def empty_below(state: GlobalState) -> float:
    """A contribution whose largest magnitude is at most this value times the root of its tokens is empty."""
    tokens = max((entry.tokens for entry in state.contributor_history), default=1)
    return state.control.result_size / math.sqrt(tokens) / EMPTY_RATIO


def block_peaks(values: Vector) -> torch.Tensor:
    """The largest magnitude in each block of `values`, fp32 [numel]."""
    if isinstance(values, LazyVector) and values.parts:
        return torch.cat([part.open().peaks() for part in values.parts])
    if values.numel() % BLOCK_VALUES:
        return values[:].view(-1, math.gcd(values.numel(), BLOCK_VALUES)).abs().amax(dim=1)
    peaks = torch.empty(values.numel() // BLOCK_VALUES)
    for start, end in vectors.windows(values.numel()):
        blocks = values[start:end].view(-1, BLOCK_VALUES)
        torch.abs(arithmetic_for(blocks).largest_values(blocks), out=peaks[start // BLOCK_VALUES : end // BLOCK_VALUES])
    return peaks

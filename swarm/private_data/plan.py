"""The length of a run and the share of each of its texts.

Members declare the size of their text in their status, and the owner's peer lists it in an amendment. So only the owner
can lengthen a run, and the list reaches absent peers as every other change does.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from swarm.averaging.state.control import RunText
from swarm.config import RunConfig
from swarm.config.texts import tokens_per_epoch
from swarm.network.wire.records import MAX_TOKENS

DEFAULT_LIMIT_RATIO = 100
"""Unless the owner sets a limit, a text counts with at most this multiple of the first one"""
REPLAY_RATIO = 2.0
"""Earlier texts get up to this multiple of a late text's tokens beside it, so that the model does not forget them"""
MIN_REPLAY_SHARE = 0.5
"""Beside a new text, the earlier ones get at least this share of their epochs. Otherwise a small text near the end
would lengthen the run too little to raise the learning rate. Restarting the rate instead harms the earlier texts"""
DIVERSITY_COST = 0.375
"""Between rounds, each peer drifts towards its own text, and averaging cancels that part of its work. The run is longer
by this multiple of the share outside its largest text: by a quarter for three equal texts. Fitted on banking77 with
simulated friends, where shorter rounds and higher inner learning rates did not lower the loss"""
EMPHASIS_POWER = 1 / 3
"""A smaller text is read more often, by this power of the ratio of sizes. In pooled rows, its higher loss would give it
larger gradients than the others; each peer's own AdamW normalizes that away"""
MAX_EMPHASIS = 5.0
"""Reached at a ratio of 125. Smaller texts were not measured, and risk being memorized"""
MIN_REMAINING_ROUNDS = 2
SMALL_EDIT_SHARE = 0.1
"""A peer reads all its rows equally often, so new rows get their epochs only if the whole text does. An edit of less
than this share gets a proportional part of them, so that a corrected typo does not repeat the run"""


class TextPlan(NamedTuple):
    texts: list[RunText]
    total_tokens: int


def default_limit(run: RunConfig, owner_tokens: int) -> int:
    return min(MAX_TOKENS, DEFAULT_LIMIT_RATIO * max(owner_tokens, tokens_per_epoch(run, run.train.total_tokens)))


def replan(run: RunConfig, before: TextPlan, texts: Sequence[RunText], *, tokens: int) -> TextPlan:
    """The plan for `texts`, which replace those of `before` when the run has `tokens`. At least one must count."""
    sizes = [text.counted_tokens for text in texts]
    epochs = run.train.epochs
    if not epochs:
        return TextPlan(_with_shares(texts, sizes), before.total_tokens)
    left = max(1, before.total_tokens - tokens)
    olds = [_previous_version(text, before.texts) for text in texts]
    known = [_known_tokens(text, old) for text, old in zip(texts, olds, strict=True)]
    epochs_left = [left * old.share / max(1, _emphasized(old, before.texts)) if old else 0.0 for old in olds]
    replay = epochs * _replay_share(sizes, known)
    weights = [_emphasized(text, texts) for text in texts]
    budgets = [
        weight / max(1, size) * (max(planned / _stretch(before.texts), replay) * old_size + epochs * (size - old_size))
        for planned, old_size, size, weight in zip(epochs_left, known, sizes, weights, strict=True)
    ]
    # what was trained before a late text came counts towards the stretch
    stretched = min(_stretch(texts) * sum(budgets), _stretch(texts) * epochs * sum(weights) - tokens)
    shortest = left if sum(sizes) >= sum(text.counted_tokens for text in before.texts) > 0 else 0
    length = max(sum(budgets), stretched, shortest, MIN_REMAINING_ROUNDS * run.averaging.tokens_per_round)
    return TextPlan(_with_shares(texts, budgets), min(MAX_TOKENS, tokens + round(length)))


def with_added_text(run: RunConfig, texts: Sequence[RunText], *, share: float, left: int) -> list[RunText]:
    """The texts after an addition to the shared one, which gets `share` of the tokens that are `left`."""
    added = tokens_per_epoch(run, share * left)
    grown = [text.model_copy(update={"tokens": text.tokens + added}) if text.is_shared else text for text in texts]
    return _with_shares(grown, [(1 - share) * text.share + share * text.is_shared for text in texts])


def _previous_version(text: RunText, before: Sequence[RunText]) -> RunText | None:
    by_key = {old.key: old for old in before}
    if text.key in by_key:
        return by_key[text.key]
    if text.earlier:
        return by_key.get(text.earlier[0])
    return next((old for old in before if old.holder == text.holder and old.lacks_fingerprint), None)


def _known_tokens(text: RunText, old: RunText | None) -> float:
    """The tokens of a text that continue with the epochs that `old` has left, instead of starting again."""
    if old is None:
        return 0
    restarted = 0.0 if old.key == text.key else min(1.0, text.new_tokens / text.tokens / SMALL_EDIT_SHARE)
    return min((1 - restarted) * text.counted_tokens, old.counted_tokens)


def _replay_share(sizes: Sequence[int], known: Sequence[float]) -> float:
    """The share of their epochs that known tokens get at least, beside those that start again."""
    share = min(1.0, REPLAY_RATIO * (sum(sizes) - sum(known)) / max(1, sum(known)))
    has_new_text = any(size and not old_size for size, old_size in zip(sizes, known, strict=True))
    return max(share, MIN_REPLAY_SHARE) if has_new_text else share


def _emphasized(text: RunText, texts: Sequence[RunText]) -> float:
    ratio = max(other.counted_tokens for other in texts) / max(1, text.counted_tokens)
    return text.counted_tokens * min(MAX_EMPHASIS, math.pow(ratio, EMPHASIS_POWER))


def _stretch(texts: Sequence[RunText]) -> float:
    sizes = [text.counted_tokens for text in texts]
    return 1 + DIVERSITY_COST * (1 - max(sizes) / sum(sizes)) if any(sizes) else 1.0


def _with_shares(texts: Sequence[RunText], weights: Sequence[float]) -> list[RunText]:
    total = math.fsum(weights)
    return [text.model_copy(update={"share": weight / total}) for text, weight in zip(texts, weights, strict=True)]

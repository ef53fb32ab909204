"""UL2 (https://arxiv.org/abs/2205.05131) and UL2R (https://arxiv.org/abs/2210.11399) for decoder-only models.

Either spans of a text are hidden and the model predicts them (R, X), or the model continues the text (S):

    R, X   [mode] some <0> is hidden <1> | <0> text <1> here <end>
    S      [S2S] the first part of | a text <end>

The tokens before the bar see each other and are given; those after it are predicted. <0>, <1> are sentinels. A text
that is longer than a row is cut into windows, each with its own denoiser. A window is as long as the row and the number
of sentinels allow (many short spans need many sentinels). The share of a denoiser is its share of the text's tokens,
whatever the length of its windows.
"""

import itertools
from bisect import bisect
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from swarm.data.base.sample import Ids, TrainingExample, truncate_task
from swarm.data.text.special_tokens import MODES, NLG, NLU, S2S, SpecialTokens


@dataclass(frozen=True)
class Denoiser:
    mode: str
    share: float
    """Fraction of a text's tokens that this denoiser handles"""
    rate: float
    """Mean fraction of tokens that are masked"""
    span: float = 0.0
    """Mean length of a masked span. 0 masks everything after a random position, up to twice the rate"""


UL2 = (
    Denoiser(NLU, 1 / 7, 0.15, 3),
    Denoiser(NLU, 1 / 7, 0.15, 8),
    Denoiser(NLG, 1 / 7, 0.5, 3),
    Denoiser(NLG, 1 / 7, 0.5, 8),
    Denoiser(NLG, 1 / 7, 0.15, 64),
    Denoiser(NLG, 1 / 7, 0.5, 64),
    Denoiser(S2S, 1 / 7, 0.25),
)
"""The denoisers in table 1 of the paper, with equal shares"""
UL2R = (
    Denoiser(S2S, 0.5, 0.5),
    Denoiser(NLU, 0.25, 0.15, 3),
    Denoiser(NLG, 0.125, 0.15, 32),
    Denoiser(NLG, 0.125, 0.5, 3),
)
"""The denoisers with which PaLM was adapted in UL2R. S may split a text anywhere"""


class DenoisingObjective:
    """The objectives `ul2` and `ul2r` (objectives.py).

    `length` is the row length. `special` must have mode tokens and sentinels."""

    def __init__(self, denoisers: Sequence[Denoiser], *, length: int, special: SpecialTokens) -> None:
        self._denoisers = denoisers
        self._length = length
        self._end = special.end
        self._modes = dict(zip(MODES, special.modes, strict=True))
        self._sentinels = np.array(special.sentinels, dtype=np.int32)
        self.windows = [window(one, length, len(special.sentinels)) for one in denoisers]
        """Maximum window of each denoiser, in tokens"""
        self._least = min(self.windows)
        self._shares = list(itertools.accumulate(one.share for one in denoisers))

    def examples(self, text: Ids, rng: np.random.RandomState, *, prompt: int = 0) -> list[TrainingExample]:
        found = []
        first = 0
        while first < len(text):
            index = self._choose(len(text) - first, rng)
            one = self._denoisers[index]
            part = text[first : first + self.windows[index]]
            if one.span:
                first += len(part)
                found.append(self._hide(one, part, rng))
            elif prompt and not first:
                part, given, ends = truncate_task(text, prompt, self._length - 2)
                first = len(text)
                found.append(self._split(one, part, given, ends=ends))
            else:
                first += len(part)
                given = split_at(len(part), one.rate, rng)
                found.append(self._split(one, part, given, ends=first == len(text)))
        return found

    def _choose(self, left: int, rng: np.random.RandomState) -> int:
        """Draw the index of the next denoiser when `left` tokens remain. Denoisers with longer windows are drawn less
        often, so that each gets its share of the tokens."""
        odds = self._shares  # if each takes all that is left
        if left > self._least:
            each = zip(self._denoisers, self.windows, strict=True)
            odds = list(itertools.accumulate(one.share / min(size, left) for one, size in each))
        return min(bisect(odds, rng.random_sample() * odds[-1]), len(odds) - 1)

    def _split(self, one: Denoiser, part: Ids, given: int, *, ends: bool) -> TrainingExample:
        tokens = np.empty(1 + len(part) + ends, dtype=np.int32)
        tokens[-1] = self._end
        tokens[0], tokens[1 : 1 + len(part)] = self._modes[one.mode], part
        return TrainingExample(tokens, 1 + given)

    def _hide(self, one: Denoiser, part: Ids, rng: np.random.RandomState) -> TrainingExample:
        starts, lengths = draw_hidden_spans(len(part), one, rng, most=len(self._sentinels))
        given, learned = hide(part, starts, lengths, self._sentinels)
        tokens = np.empty(2 + len(given) + len(learned), dtype=np.int32)
        tokens[0], tokens[-1] = self._modes[one.mode], self._end
        tokens[1 : 1 + len(given)], tokens[1 + len(given) : -1] = given, learned
        return TrainingExample(tokens, 1 + len(given))


def window(one: Denoiser, length: int, num_sentinels: int) -> int:
    """Longest piece of text, in tokens, whose example always fits in `length` and in the number of sentinels."""
    if not one.span:
        return length - 2

    def fits(tokens: int) -> bool:
        most = int((int(tokens * one.rate) + 1) / one.span) + 1
        return tokens + 2 * most + 2 <= length and most <= num_sentinels

    return max((tokens for tokens in range(2, length) if fits(tokens)), default=2)


def split_at(num_tokens: int, rate: float, rng: np.random.RandomState) -> int:
    """Draw the prefix length. The masked suffix is uniform up to twice the rate, and at least one token."""
    return min(num_tokens - 1, num_tokens - round(num_tokens * 2 * rate * rng.random_sample()))


def draw_hidden_spans(num_tokens: int, one: Denoiser, rng: np.random.RandomState, *, most: int) -> tuple[Ids, Ids]:
    """(starts, lengths) of the hidden spans of a text, at most `most`. They do not touch each other.

    All ways to divide the hidden tokens into spans, and the others into the gaps between them, are equally likely."""
    hidden = min(max(1, _round(num_tokens * one.rate, rng)), max(1, num_tokens - 1))
    count = min(max(1, _round(hidden / one.span, rng)), hidden, num_tokens - hidden + 1, most)
    lengths = _cut(hidden, count, rng)
    gaps = _cut(num_tokens - hidden + 2, count + 1, rng)
    gaps[0] -= 1  # the first and the last gap may be empty
    return gaps[:-1].cumsum() + lengths.cumsum() - lengths, lengths


def hide(text: Ids, starts: Ids, lengths: Ids, sentinels: Ids) -> tuple[Ids, Ids]:
    """(the text with a sentinel in place of each span, the sentinels each followed by their span)"""
    count = len(starts)
    edges = np.zeros(len(text) + 1, dtype=np.int8)
    edges[starts] = 1
    edges[starts + lengths] = -1
    hidden = edges[:-1].cumsum(dtype=np.int8).view(np.bool_)
    given = np.array(text, dtype=np.int32)
    given[starts] = sentinels[:count]
    shown = ~hidden
    shown[starts] = True
    taken = text[hidden]
    learned = np.empty(len(taken) + count, dtype=np.int32)
    before = lengths.cumsum() - lengths + np.arange(count)
    is_span = np.ones(len(learned), dtype=np.bool_)
    is_span[before] = False
    learned[before], learned[is_span] = sentinels[:count], taken
    return given[shown], learned


def _round(value: float, rng: np.random.RandomState) -> int:
    """Stochastic rounding, which is unbiased."""
    return int(value + rng.random_sample())


def _cut(total: int, parts: int, rng: np.random.RandomState) -> Ids:
    """A uniformly random composition of `total` into `parts` positive integers, as int64 [parts]."""
    edges = np.empty(parts + 1, dtype=np.int64)
    edges[0], edges[-1] = 0, total
    edges[1:-1] = rng.permutation(total - 1)[: parts - 1] + 1
    edges.sort()
    return edges[1:] - edges[:-1]  # np.diff takes longer than all the rest

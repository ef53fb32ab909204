"""Chooses the next token from logits, with the distribution of transformers' samplers.

Nothing here sorts the vocabulary, since that takes longer than a GPU needs for the whole model.
"""

import numpy as np
import torch
from numpy.typing import NDArray

GREEDY_BELOW = 1e-5
"""Dividing logits by a lower temperature could overflow"""
BLOCK_TOKENS = 512
"""A draw first chooses a block of tokens, because sums are vectorized and cumulative sums are not"""
LOWEST_EXPONENT = -80.0
"""A less likely token is never drawn, and its weight would be a denormal number, with which a CPU is slow"""

Weights = NDArray[np.float32]


def choose_token(
    logits: torch.Tensor,
    generator: torch.Generator,
    *,
    temperature: float,
    top_k: int = 0,
    top_p: float = 1.0,
    min_p: float = 0.0,
) -> int:
    """Draw a token from `logits` [vocabulary]. Temperature 0 is greedy. The filters apply in this order:

    `top_k` keeps the k likeliest tokens and those that tie with them, if it is positive. `top_p` keeps the fewest
    tokens that have this share of the remaining probability. `min_p` keeps those with this fraction of the highest."""
    scores = logits.detach().float().cpu().numpy()
    best = int(scores.argmax())
    if temperature < GREEDY_BELOW or top_p == 0 or not np.isfinite(scores[best]):
        return best
    if 0 < top_k < len(scores):
        tokens = np.flatnonzero(scores >= np.partition(scores, -top_k)[-top_k])
        return int(tokens[_draw_filtered(_weights(scores[tokens], temperature), top_p, min_p, generator)])
    return _draw_filtered(_weights(scores, temperature), top_p, min_p, generator)


def _weights(scores: Weights, temperature: float) -> Weights:
    """The probabilities, divided by the highest one."""
    weights: Weights = scores - scores.max()
    weights /= temperature
    is_possible = weights > LOWEST_EXPONENT
    np.exp(np.maximum(weights, LOWEST_EXPONENT, out=weights), out=weights)
    weights *= is_possible
    return weights


def _draw_filtered(weights: Weights, top_p: float, min_p: float, generator: torch.Generator) -> int:
    """A draw is within `top_p` if the likelier tokens together have less than that. Otherwise it is repeated among
    those, which keeps the proportions within `top_p`, and halves the probability outside of it on average."""
    nucleus = max(1.0, top_p * float(weights.sum()))  # the likeliest token has the weight 1
    if min_p:
        weights *= weights >= min_p
    while True:
        index = _draw(weights, generator)
        if top_p >= 1:
            return index
        is_likelier = weights > weights[index]
        is_likelier[index + 1 :] = weights[index + 1 :] >= weights[index]  # ties are ranked as in transformers
        weights *= is_likelier
        if weights.sum() < nucleus:
            return index


def _draw(weights: Weights, generator: torch.Generator) -> int:
    starts = np.arange(0, len(weights), BLOCK_TOKENS)
    start = int(starts[_search(np.add.reduceat(weights, starts), generator)])
    return start + _search(weights[start : start + BLOCK_TOKENS], generator)


def _search(weights: Weights, generator: torch.Generator) -> int:
    ends = weights.cumsum(dtype=np.float64)
    place = ends[-1] * torch.rand((), dtype=torch.float64, generator=generator).item()
    return int(ends.searchsorted(place, side="right"))

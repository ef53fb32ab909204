"""Tokens are drawn with the probabilities that transformers' samplers give them."""

import pytest
import torch
from transformers import MinPLogitsWarper, TopKLogitsWarper, TopPLogitsWarper

from swarm.inference.token_choice import BLOCK_TOKENS, choose_token

DRAWS = 1_500
WARPERS = {"top_k": TopKLogitsWarper, "top_p": TopPLogitsWarper, "min_p": MinPLogitsWarper}
LOGITS = torch.full((3 * BLOCK_TOKENS + 7,), -torch.inf)
LOGITS[[0, 5, BLOCK_TOKENS - 1, BLOCK_TOKENS, 700, 701, 1200, -1]] = torch.tensor([1, 3, 2, 2, 2, 0.5, 2.5, 1.5])


def draws(logits, count, seed=0, **how):
    generator = torch.Generator().manual_seed(seed)
    return [choose_token(logits, generator, **how) for _ in range(count)]


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("temperature", "filters"),
    [
        (2.0, {}),
        (1.0, {"top_k": 2}),
        (1.0, {"top_k": 3}),
        (1.0, {"top_k": 9_999}),
        (1.0, {"top_p": 0.9}),
        (1.0, {"top_p": 0.6}),  # one of three tokens that tie
        (1.0, {"top_p": 1e-60}),
        (0.7, {"min_p": 0.2}),
        (1.0, {"top_k": 5, "top_p": 0.6}),
        (1.0, {"top_p": 0.6, "min_p": 0.3}),
    ],
)
def test_tokens_have_the_probabilities_of_transformers(temperature, filters):
    scores = LOGITS[None] / temperature
    for name, value in filters.items():
        scores = WARPERS[name](value)(None, scores)
    expected = scores[0].softmax(0)
    found = torch.tensor(draws(LOGITS, DRAWS, temperature=temperature, **filters)).bincount(minlength=len(LOGITS))
    assert (found > 0).equal(expected > 0)
    assert ((found / DRAWS - expected).abs() <= 4 * (expected * (1 - expected) / DRAWS).sqrt()).all()


@pytest.mark.parametrize("how", [{"temperature": 0}, {"temperature": 1e-50}, {"temperature": 2, "top_p": 0}])
def test_the_likeliest_token_is_chosen_without_room_for_chance(how):
    assert set(draws(LOGITS.bfloat16(), 10, **how)) == {5}


@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
def test_a_diverged_model_still_gets_a_token(value):
    assert draws(torch.full((9,), value), 1, temperature=1, top_p=0.5) == [0]


def test_a_seed_gives_the_same_tokens_and_leaves_the_logits_alone():
    logits = LOGITS.clone()
    first, again, other = (draws(logits, 30, seed, temperature=1, top_p=0.9) for seed in (1, 1, 2))
    assert first == again != other and logits.equal(LOGITS)

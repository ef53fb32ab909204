"""Evaluates a model: its loss on held-out text, and sampled text.

The loss is the mean over all tokens that are predicted in training: in plain text, all but the first of each sequence.
It is defined in the same way for a model on this machine and for a live swarm (swarm/cli/evaluate.py). Functions that
use a model restore its mode and torch's random state, so they can run between two inner steps.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.nn import functional
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from swarm.host.device import has_own_memory
from swarm.model.architecture import max_positions
from swarm.model.compute.segment_attention import IGNORED, BatchLike, count_targets, model_inputs, targets_of
from swarm.model.fragments import embedding_rows


def held_out_loss(model: PreTrainedModel, batch: BatchLike, batch_sequences: int = 16) -> float:
    """Mean loss in nats per token over the predicted tokens of `batch`; 0 if there are none.

    `batch`: at least one row, with at least two tokens each. With byte tokens the loss is per byte. `batch_sequences`
    changes memory and speed, not the result, since the mean is over tokens.
    """
    rows = range(0, len(batch.tokens), batch_sequences)
    with evaluating(model):
        return mean_loss(_loss_of(model, batch, slice(first, first + batch_sequences)) for first in rows)


def _loss_of(model: PreTrainedModel, batch: BatchLike, rows: slice) -> tuple[float, int]:
    """(mean loss, number of predicted tokens) of these rows."""
    tokens = batch.tokens[rows].to(model.device)
    segments = None if batch.segments is None else batch.segments[rows]
    targets = targets_of(tokens, segments)
    count = count_targets(targets)
    if not count:
        return 0.0, 0
    logits = model(input_ids=tokens, **model_inputs(model, segments)).logits[:, :-1].float()  # [rows, length - 1, ids]
    loss = functional.cross_entropy(logits.flatten(0, 1), targets[:, 1:].flatten(), ignore_index=IGNORED)
    return loss.item(), count


def mean_loss(parts: Iterable[tuple[float, int]]) -> float:
    """The mean loss of a text, from (mean loss, number of tokens) of its parts; 0 without tokens."""
    total, count = 0.0, 0
    for loss, tokens in parts:
        total += loss * tokens
        count += tokens
    return total / max(1, count)


def perplexity(loss: float) -> float:
    """exp(loss) for a mean loss in nats per token, clamped to avoid an overflow."""
    return math.exp(min(loss, 700.0))


def next_token(
    logits: torch.Tensor, *, temperature: float, top_k: int = 0, num_tokens: int, generator: torch.Generator
) -> int:
    """Choose the next token from the `logits` [vocabulary] of the last position.

    `temperature` 0 is greedy. `top_k`: sample from the k most likely tokens (0: from all). `num_tokens`: size of the
    tokenizer; further rows of the vocabulary decode to no text.
    """
    scores = logits[:num_tokens].float()
    if temperature == 0:
        return int(scores.argmax())
    likeliest = scores.topk(min(top_k, len(scores)) if top_k else len(scores))
    chances = torch.softmax(likeliest.values / temperature, dim=0)
    return int(likeliest.indices[torch.multinomial(chances, 1, generator=generator)])


def sample_text(
    model: PreTrainedModel,
    tokenizer: PreTrainedTokenizerBase,
    prompt: str,
    max_new_tokens: int = 100,
    seed: int = 0,
    temperature: float = 0.8,
) -> str:
    """The text that the model writes after `prompt` (not included), up to end-of-text or `max_new_tokens`.

    It is the same on one machine for the same seed; temperature 0 is greedy. An empty prompt begins with the
    end-of-text token. A prompt that is too long for the model is truncated from the left.
    """
    ids = tokenizer.encode(prompt) or [tokenizer.eos_token_id]
    positions = max_positions(model.config)
    if positions is not None:
        max_new_tokens = min(max_new_tokens, positions - 1)
        ids = ids[-(positions - max_new_tokens) :]
    inputs = torch.tensor([ids], device=model.device)
    # rows of the embedding that no token uses (a vocabulary rounded up) would decode to nothing
    unused = list(range(len(tokenizer), embedding_rows(model)))
    how = {"do_sample": True, "temperature": temperature, "top_k": 0} if temperature > 0 else {"do_sample": False}
    generator: Any = model  # PreTrainedModel does not declare `generate`, but each causal LM has it
    devices = [model.device] if has_own_memory(model.device) else []
    with evaluating(model), torch.random.fork_rng(devices=devices, device_type=devices[0].type if devices else "cuda"):
        # torch.manual_seed would reseed every GPU, but only this one's state is restored
        torch.default_generator.manual_seed(seed)
        for device in devices:
            with torch.get_device_module(device).device(device):
                torch.get_device_module(device).manual_seed(seed)
        output = generator.generate(
            input_ids=inputs,
            attention_mask=torch.ones_like(inputs),
            max_new_tokens=max_new_tokens,
            use_cache=True,
            eos_token_id=tokenizer.eos_token_id,
            pad_token_id=tokenizer.eos_token_id,
            suppress_tokens=unused or None,
            **how,
        )
    text = tokenizer.decode(output[0, len(ids) :], skip_special_tokens=True)
    assert isinstance(text, str)
    return text


@contextmanager
def evaluating(model: PreTrainedModel) -> Iterator[None]:
    """No dropout and no gradients within the block."""
    training = model.training
    model.train(False)
    try:
        with torch.no_grad():
            yield
    finally:
        model.train(training)

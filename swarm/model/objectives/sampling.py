"""Samples many answers at once with a key-value cache.

Sequences that are equal so far share a row of the cache. So the tokens that all prompts begin with are computed once,
each prompt is computed once, and answers cost a row of their own only from the token at which they differ.
"""

import inspect
import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from swarm.model.loss import evaluating
from swarm.model.structure import longest_packed_row


@dataclass
class SampledAnswer:
    ids: list[int] = field(default_factory=list)
    """The generated tokens, including the stop token, if the model generated one"""
    nats: float = 0.0
    """The negative log-probability of all its tokens"""


def sample_answers(
    model: Any,
    prompts: Sequence[Sequence[int]],
    *,
    per_prompt: int,
    max_tokens: int,
    stops: Collection[int],
    num_tokens: int,
    generator: torch.Generator | None,
    between: Callable[[], None] = lambda: None,
) -> list[list[SampledAnswer]]:
    """Sample `per_prompt` answers to each of the non-empty `prompts`, at temperature 1; greedy without a `generator`.

    `num_tokens`: size of the tokenizer, since further rows of the vocabulary decode to nothing. `between` is called
    before each token, and may raise to abort."""
    groups = [[SampledAnswer() for _ in range(per_prompt)] for _ in prompts]
    live = [(row, answer) for row, group in enumerate(groups) for answer in group]
    with evaluating(model):
        decoder = _Decoder(model)
        logits = decoder.read_prompts(prompts)
        for length in range(1, max_tokens + 1):
            between()
            log_probs = logits[:, :num_tokens].float().log_softmax(1)
            if len(live) > len(log_probs):  # otherwise the answers have one row each, in order
                log_probs = log_probs[[row for row, _ in live]]
            if generator is None:
                chosen = _argmax(log_probs)
            else:  # a diverged model is detected through `nats`
                chosen = torch.multinomial(log_probs.exp().nan_to_num(1.0), 1, generator=generator)
            drawn = zip(live, chosen[:, 0].tolist(), log_probs.gather(1, chosen)[:, 0].tolist(), strict=True)
            rows: dict[tuple[int, int], int] = {}
            live = []
            for (row, answer), token, log_prob in drawn:
                answer.ids.append(token)
                answer.nats -= log_prob
                if token not in stops and length < max_tokens:
                    live.append((rows.setdefault((row, token), len(rows)), answer))
            if not live:
                break
            logits = decoder.extend([row for row, _ in rows], [[token] for _, token in rows])
    return groups


def _argmax(scores: torch.Tensor) -> torch.Tensor:
    """[rows, 1]. On a CPU, NumPy's argmax is vectorized and torch's is not."""
    return torch.from_numpy(scores.numpy().argmax(1))[:, None] if scores.is_cpu else scores.argmax(1, keepdim=True)


def cache_values(config: Any) -> int:
    """Keys and values that the cache of a model holds for one token."""
    total = 0
    for layer in config.get_text_config().per_layer_config:  # the global layers of Gemma 4 have larger heads
        heads = getattr(layer, "num_attention_heads", 1)
        head_size = getattr(layer, "head_dim", None) or layer.hidden_size // heads
        total += 2 * (getattr(layer, "num_key_value_heads", None) or heads) * head_size
    return total


class _Decoder:
    """A model with its cache. Its methods return the logits [rows, vocabulary] after each row."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self._cache: Any = None
        self._mask = torch.zeros(1, 0, dtype=torch.long, device=model.device)
        accepted = inspect.signature(model.forward).parameters
        self._options = {"logits_to_keep": 1} if "logits_to_keep" in accepted else {}
        self._cache_name = "cache" if "cache" in accepted else "past_key_values"  # renamed within transformers 5

    def read_prompts(self, prompts: Sequence[Sequence[int]]) -> torch.Tensor:
        shared = len(os.path.commonprefix([tuple(prompt[:-1]) for prompt in prompts]))  # noqa: RUF071 - tokens
        # only full attention can skip padding that follows the shared tokens
        if len(prompts) == 1 or longest_packed_row(self._model) is not None:
            shared = 0
        if shared:
            self.extend([0], [prompts[0][:shared]])
        return self.extend([0] * len(prompts), [prompt[shared:] for prompt in prompts])

    def extend(self, parents: list[int], tokens: Sequence[Sequence[int]]) -> torch.Tensor:
        """Row i becomes the earlier row `parents[i]`, followed by `tokens[i]`."""
        width = max(map(len, tokens))
        cache = self._cache
        ids = self._mask.new_tensor([[0] * (width - len(row)) + list(row) for row in tokens])
        mask = self._mask.new_tensor([[0] * (width - len(row)) + [1] * len(row) for row in tokens])
        if cache is not None and parents != list(range(len(self._mask))):
            cache.reorder_cache(self._mask.new_tensor(parents))
        self._mask = torch.cat([self._mask[parents], mask], dim=1)
        output = self._model(
            input_ids=ids,
            attention_mask=self._mask,
            position_ids=(self._mask.cumsum(1)[:, -width:] - 1).clamp(min=0),
            use_cache=True,
            **{self._cache_name: cache},
            **self._options,
        )
        self._cache = output[self._cache_name]
        logits: torch.Tensor = output.logits[:, -1]
        return logits

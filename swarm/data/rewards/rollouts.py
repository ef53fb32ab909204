"""Rollouts: answers that a model has sampled for prompts, with their rewards."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.examples.post_training import AnswerEncoder
from swarm.data.rewards.reward import Completion, Reward, RewardSource
from swarm.model.objectives.sampling import sample_answers


class Prompt(NamedTuple):
    ids: tuple[int, ...]
    record: dict[str, Any]


class Rollout(NamedTuple):
    prompt: Prompt
    ids: tuple[int, ...]
    text: str
    nats: float
    """negative log-probability of all its tokens"""
    reward: float | None
    """None: the reward function does not apply"""


class RolloutSampler:
    """Samples and scores answers for training, validation and `--check`. `close` ends the reward process."""

    def __init__(
        self, run: RunConfig, tokenizer: PreTrainedTokenizerBase, source: RewardSource, *,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._phase, self._tokenizer, self.reward = run.all_phases()[0], tokenizer, Reward(source)
        self._encoder = AnswerEncoder(tokenizer, warn=warn)
        self._longest_prompt = run.train.sequence_length - self._phase.max_answer_tokens
        self.end: int = tokenizer.eos_token_id
        self._stops = {self.end, self._encoder.template.end_of_turn() or self.end}

    def read_prompts(self, records: Iterable[str]) -> list[Prompt]:
        """Prompts that cannot be used are left out with a warning."""
        prompts = []
        for record in map(json.loads, records):
            if (encoded := self._encoder.prompt(record)) is None:
                continue
            if not record["answer"] and self.reward.source.path is None:
                self._encoder.warn_once(f"rows without an answer are left out: --reward {self._phase.reward} needs it")
            elif len(encoded.prompt) > self._longest_prompt:
                self._encoder.warn_once(
                    f"prompts of more than {self._longest_prompt:,} tokens are left out. To use them, raise "
                    "train.sequence_length or lower max_answer_tokens"
                )
            else:
                prompts.append(Prompt(encoded.prompt, record))
        return prompts

    def sample(
        self, model: Any, prompts: Sequence[Prompt], *, generator: torch.Generator | None, at_once: int,
        between: Callable[[], None] = lambda: None,
    ) -> list[list[Rollout]]:
        """A group of answers for each prompt; without a `generator`, only the greedy answer. `at_once`: prompts in one
        forward pass. `between` is called before each token. Raises RewardError."""
        size = 1 if generator is None else self._phase.group_size
        groups = [
            group for first in range(0, len(prompts), at_once) for group in sample_answers(
                model, [prompt.ids for prompt in prompts[first : first + at_once]], per_prompt=size,
                max_tokens=self._phase.max_answer_tokens, stops=self._stops, num_tokens=len(self._tokenizer),
                generator=generator, between=between,
            )
        ]
        answers = [(prompt, answer) for prompt, group in zip(prompts, groups, strict=True) for answer in group]
        completions = [Completion(prompt.record, self._text(answer.ids), answer.ids) for prompt, answer in answers]
        scored = zip(answers, completions, self.reward.score(completions) if answers else [], strict=True)
        rollouts = [
            Rollout(prompt, tuple(answer.ids), completion.text, answer.nats, reward)
            for (prompt, answer), completion, reward in scored
        ]
        return [rollouts[first : first + size] for first in range(0, len(rollouts), size)]

    def close(self) -> None:
        self.reward.close()

    def _text(self, ids: list[int]) -> str:
        return str(self._tokenizer.decode(ids[:-1] if ids[-1] in self._stops else ids, skip_special_tokens=True))


def has_signal(group: Sequence[Rollout]) -> bool:
    """Whether the rewards differ. Otherwise there is nothing to learn from the group."""
    return len({rollout.reward for rollout in group} - {None}) > 1

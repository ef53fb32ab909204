"""Held-out pairs and prompts, on which runs that learn from preferences or rewards are measured."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import math
import statistics
from collections.abc import Callable
from pathlib import Path

import torch
from transformers import PreTrainedModel

from swarm.config import RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.rewards.reward import RewardSource
from swarm.data.rewards.rollouts import Rollout, RolloutSampler, question_of
from swarm.data.stream.held_out_data import held_out_chats, held_out_rows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.evaluation.validation_set import NUM_PROMPTS, RUN_SHARE, SHOWN_PROMPT_CHARS, ValidationSet, without_padding
from swarm.events import Validation
from swarm.model.architecture import architecture
from swarm.model.objectives.training_loss import PairLoss, loss_of, predictions_of

FEWEST_PAIR_ROWS, MOST_PAIR_ROWS = 16, 64
FEWEST_PROMPTS, MOST_PROMPTS, PROMPT_SHARE = 32, 256, 0.05
"""prompts to measure: this share of those that the run samples, within these bounds"""
SHOWN_ANSWER_CHARS = 1_000


class PairValidationSet(ValidationSet):
    """Measures the run's loss, and how many pairs the model ranks right. Its samples are those of chats."""

    def __init__(self, run: RunConfig, *, files: LocalFiles, base: str | None, cache: Path | None) -> None:
        super().__init__(run, files=files, base=base, cache=cache)
        rows = math.ceil(RUN_SHARE * run.train.total_tokens / run.train.sequence_length)
        batches = held_out_rows(
            run,
            self._tokenizer,
            vocabulary=architecture(run).get_text_config().vocab_size,
            cache=cache,
            files=files,
            sequences=min(MOST_PAIR_ROWS, max(FEWEST_PAIR_ROWS, rows)),
        )
        self._pairs = [without_padding(row) for batch in batches.values() for row in batch.split(1)]
        loss = loss_of(run)
        assert isinstance(loss, PairLoss)
        self._loss, self._references = loss, dict[int, torch.Tensor]()
        self.digest = hashlib.sha256(b"".join(row.tokens.numpy().tobytes() for row in self._pairs)).hexdigest()[:32]

    @torch.no_grad()
    def measure(self, model: PreTrainedModel, *, swarm_tokens: int, between: Callable[[], None]) -> Validation:
        model.train(False)
        margins = torch.cat([self._margins(model, index, between) for index in range(len(self._pairs))])
        return Validation(
            swarm_tokens,
            round(float(self._loss.pair_losses(margins).mean()), 4),
            int((margins > 0).sum()),
            len(margins),
            targets=len(margins),
            held_out=self.digest,
            ranks_pairs=True,
        )

    def _margins(self, model: PreTrainedModel, index: int, between: Callable[[], None]) -> torch.Tensor:
        between()
        predictions = predictions_of(model, self._pairs[index])
        if index not in self._references:  # the base never changes
            self._references[index] = predictions.reference_log_probs()
        known = dataclasses.replace(predictions, reference_log_probs=lambda: self._references[index])
        return self._loss.margins(known, self._pairs[index])


class RewardValidationSet:
    """Measures the reward of greedy answers. It has the interface of `ValidationSet`."""

    def __init__(
        self, run: RunConfig, reward: RewardSource, *, files: LocalFiles, base: str | None, cache: Path | None
    ) -> None:
        """Raises SwarmError if this machine has no held-out prompts."""
        self._tokenizer = load_tokenizer(run, rows=architecture(run).get_text_config().vocab_size, base=base)
        self._swarm_tokens, self._at_once = 0, run.train.batch_sequences
        self._sampler = RolloutSampler(run, self._tokenizer, reward, swarm_tokens=lambda: self._swarm_tokens)
        sources = held_out_chats(run, most=prompts_to_measure(run), files=files, cache=cache)
        records = [json.dumps(record) for records in sources.values() for record in records]
        self._prompts = self._sampler.read_prompts(records)
        if not self._prompts:
            raise ConfigError("none of the prompts on this machine is held out")
        self._newest: list[Rollout] = []
        self.digest = hashlib.sha256("\n".join(records).encode()).hexdigest()[:32]

    def measure(self, model: PreTrainedModel, *, swarm_tokens: int, between: Callable[[], None]) -> Validation:
        self._swarm_tokens = swarm_tokens
        groups = self._sampler.sample(model, self._prompts, generator=None, at_once=self._at_once, between=between)
        answers = self._newest = [answer for (answer,) in groups]
        rewards = [answer.reward for answer in answers if answer.reward is not None] or [0.0]
        tokens = sum(len(answer.ids) for answer in answers)
        return Validation(
            swarm_tokens,
            round(sum(answer.nats for answer in answers) / tokens, 4),
            sum(reward >= 1 for reward in rewards),
            len(rewards),
            targets=tokens,
            held_out=self.digest,
            reward=round(statistics.fmean(rewards), 4),
            answer_tokens=round(tokens / len(answers), 1),
            reward_error=round(statistics.pstdev(rewards) / math.sqrt(len(rewards)), 4),
        )

    def samples(
        self, model: PreTrainedModel, *, between: Callable[[], None], seconds: float = math.inf
    ) -> list[dict[str, str]]:
        """The first answers of the last `measure`."""
        return [
            {
                "prompt": question_of(answer.prompt.record)[-SHOWN_PROMPT_CHARS:] + "\n",
                "text": answer.text[:SHOWN_ANSWER_CHARS],
                "reward": "none" if answer.reward is None else f"{answer.reward:.2f}",
            }
            for answer in self._newest[:NUM_PROMPTS]
        ]

    def close(self) -> None:
        self._sampler.close()


HeldOutSet = ValidationSet | RewardValidationSet


def prompts_to_measure(run: RunConfig) -> int:
    wanted = math.ceil(PROMPT_SHARE * run.train.total_tokens / run.train.sequence_length)
    return min(MOST_PROMPTS, max(FEWEST_PROMPTS, wanted))


def validation_set_of(
    run: RunConfig, reward: RewardSource | None, *, files: LocalFiles, base: str | None, cache: Path | None
) -> HeldOutSet:
    """Raises SwarmError if this machine has no held-out text."""
    if reward is not None:
        return RewardValidationSet(run, reward, files=files, base=base, cache=cache)
    kind = PairValidationSet if run.objective.compares_pairs else ValidationSet
    return kind(run, files=files, base=base, cache=cache)

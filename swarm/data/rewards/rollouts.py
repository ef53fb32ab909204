"""Rollouts: answers that a model has sampled for prompts, with their rewards."""

import json
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.config.data import COPYING_REWARDS
from swarm.data.examples.long_texts import LONGEST_ROW
from swarm.data.examples.post_training import AnswerEncoder
from swarm.data.replies.reply_parser import reply_parser
from swarm.data.rewards.reward import Completion, Reward, RewardRaised, RewardSource
from swarm.data.text.stop_tokens import stop_ids
from swarm.host import operations
from swarm.model.objectives.sampling import sample_answers

MAX_ROWS_NAMED = 5
FAILURES_AT_FIRST, FAILURES_LATER = 3, 32
"""If a function fails for this many prompts in a row, before or after its first success, the fault is its own"""
CUT_SHARE = 0.1
"""The share of sampled answers that may reach `max_answer_tokens` without a warning"""


class Prompt(NamedTuple):
    ids: tuple[int, ...]
    record: dict[str, Any]


class Rollout(NamedTuple):
    prompt: Prompt
    ids: tuple[int, ...]
    text: str
    nats: float
    """The negative log-probability of all its tokens"""
    reward: float | None
    """The reward, or None if the reward function does not apply"""


class RolloutSampler:
    """Samples and scores answers for training, validation and `--check`. `close` ends the reward process."""

    def __init__(
        self,
        run: RunConfig,
        tokenizer: PreTrainedTokenizerBase,
        source: RewardSource,
        *,
        warn: Callable[[str], None] = lambda text: None,
        swarm_tokens: Callable[[], int] = lambda: 0,
    ) -> None:
        self._phase = run.all_phases()[0]
        self._tokenizer = tokenizer
        self.reward = Reward(source)
        self._encoder = AnswerEncoder(tokenizer, length=max(LONGEST_ROW, run.train.sequence_length), warn=warn)
        self.longest_row = run.train.sequence_length
        """Most tokens of a prompt and its answer"""
        self._train = run.train
        self._swarm_tokens = swarm_tokens
        self._left_out: set[str] = set()
        self._failures = 0
        self._max_failures = FAILURES_AT_FIRST
        self.end: int = tokenizer.eos_token_id
        self._stops = stop_ids(tokenizer)
        self._num_sampled = self._num_cut = 0
        self._warn_of_cuts_at = CUT_SHARE

    def read_prompts(self, records: Iterable[str]) -> list[Prompt]:
        """Encode the prompts of these rows. Prompts that cannot be used are left out with a warning."""
        prompts = []
        longest_prompt = self.longest_row - self._phase.max_answer_tokens
        for record in map(json.loads, records):
            if (encoded := self._encoder.prompt(record)) is None:
                continue
            if problem := self.reward.problem(record):
                self._leave_out(record, problem)
            elif len(encoded.prompt) > longest_prompt:
                self._encoder.warn_once(
                    f"prompts of more than {longest_prompt:,} tokens are left out. To use them, raise "
                    "train.sequence_length or lower max_answer_tokens"
                )
            else:
                prompts.append(Prompt(encoded.prompt, record))
        return prompts

    def sample(
        self,
        model: Any,
        prompts: Sequence[Prompt],
        *,
        generator: torch.Generator | None,
        at_once: int,
        between: Callable[[], None] = lambda: None,
    ) -> list[list[Rollout]]:
        """A group of answers for each prompt; without a `generator`, only the greedy answer. `at_once`: prompts in one
        forward pass. `between` is called before each token. Raises RewardError."""
        size = 1 if generator is None else self._phase.group_size
        groups = [
            group
            for first in range(0, len(prompts), at_once)
            for group in sample_answers(
                model,
                [prompt.ids for prompt in prompts[first : first + at_once]],
                per_prompt=size,
                max_tokens=self._phase.max_answer_tokens,
                stops=self._stops,
                num_tokens=len(self._tokenizer),
                generator=generator,
                between=between,
            )
        ]
        answers = [(prompt, answer) for prompt, group in zip(prompts, groups, strict=True) for answer in group]
        completions = [self._completion(prompt, answer.ids) for prompt, answer in answers]
        self._count_cuts(completions)
        scored = zip(answers, completions, self._score(completions, size) if answers else [], strict=True)
        rollouts = [
            Rollout(prompt, tuple(answer.ids), completion.text, answer.nats, reward)
            for (prompt, answer), completion, reward in scored
        ]
        return [rollouts[first : first + size] for first in range(0, len(rollouts), size)]

    def close(self) -> None:
        self.reward.close()

    def _count_cuts(self, completions: list[Completion]) -> None:
        """Warns when the share of cut answers exceeds `CUT_SHARE`, and again each time it has doubled. With a reward
        for copying, a reply that has outgrown the row's answer is wrong however it continues."""
        is_copied = self._phase.reward in COPYING_REWARDS
        self._num_sampled += len(completions)
        self._num_cut += sum(
            one.ids[-1] not in self._stops and not (is_copied and len(one.reply or "") > len(one.record["answer"]))
            for one in completions
        )
        if self._num_cut > self._warn_of_cuts_at * self._num_sampled:
            self._warn_of_cuts_at = 2 * self._num_cut / self._num_sampled
            self._encoder.warn_once(
                f"{self._num_cut:,} of {self._num_sampled:,} sampled answers are cut off at max_answer_tokens "
                f"({self._phase.max_answer_tokens:,}), and are scored unfinished. If right answers need more, raise it "
                "(--set max_answer_tokens=N)"
            )

    def _completion(self, prompt: Prompt, ids: list[int]) -> Completion:
        parser = reply_parser(self._tokenizer)
        return Completion(prompt.record, parser.whole(prompt.ids, ids), ids, parser.answer(prompt.ids, ids))

    def _score(self, completions: list[Completion], size: int) -> list[float | None]:
        """If the function raises, each group of `size` is scored alone, and those for which it raises get None."""
        step_tokens = self._train.sequence_length * self._train.batch_sequences
        step = self._swarm_tokens() // step_tokens
        steps = max(1, self._train.total_tokens // step_tokens)
        try:
            with operations.computing(operations.INTERLUDE):  # the reward's process has timeouts of its own
                rewards = self.reward.score(completions, step=step, steps=steps)
        except RewardRaised as error:
            if len(completions) > size:
                groups = (completions[first : first + size] for first in range(0, len(completions), size))
                return [reward for group in groups for reward in self._score(group, size)]
            self._failures += 1
            if self._failures >= self._max_failures:
                raise
            self._leave_out(completions[0].record, f"it raised {error.why}")
            return [None] * size
        self._failures = 0
        self._max_failures = FAILURES_LATER
        return rewards

    def _leave_out(self, record: dict[str, Any], problem: str) -> None:
        name = " ".join(question_of(record).split())[:60]
        if len(self._left_out) < MAX_ROWS_NAMED:
            self._left_out.add(name)
            self._encoder.warn_once(f"--reward {self._phase.reward} leaves out the row {name!r}: {problem}")
        elif name not in self._left_out:
            self._encoder.warn_once(f"--reward {self._phase.reward} leaves out further rows that it cannot score")


def question_of(record: dict[str, Any]) -> str:
    """The last message of a row's prompt."""
    asked = record["asked"]
    return asked if isinstance(asked, str) else str(asked[-1]["content"])


def has_signal(group: Sequence[Rollout]) -> bool:
    """Whether the rewards differ. Otherwise there is nothing to learn from the group."""
    return len({rollout.reward for rollout in group} - {None}) > 1

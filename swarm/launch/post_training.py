"""Settings for a new run that learns from preferences (DPO) or rewards (GRPO), and the samples that `--check` shows."""

import contextlib
import json
import math
import statistics
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import torch

from swarm.config import PhaseConfig, RunConfig, TrainConfig
from swarm.config.data import COPYING_REWARDS
from swarm.data.base.batch import Batch
from swarm.data.base.spread_sample import spread_sample
from swarm.data.examples.answer_rows import Continuation
from swarm.data.examples.post_training import AnswerEncoder
from swarm.data.files.local_files import LocalFiles
from swarm.data.replies.reply_parser import reply_parser
from swarm.data.rewards.answers import THOUGHT_TOKENS
from swarm.data.rewards.reward import Reward, RewardSource
from swarm.data.rewards.rollouts import Rollout
from swarm.data.sources.found_format import holds_pairs, with_found_formats
from swarm.data.sources.text_size import USUAL_SHARE, typical_samples
from swarm.data.stream.readable_samples import format_answers
from swarm.data.text.tokenizer import tokenize_texts
from swarm.errors import ConfigError
from swarm.model.compute.segment_attention import IGNORED, targets_of

WANTED_STEPS, MOST_PASSES = 200, 3.0
"""One pass over the data, or more until the run has this many steps"""
PAIRS_PER_STEP, PROMPTS_PER_STEP, PROMPTS_MEASURED = 3, 4, 2_000
ANSWER_ROOM, SHORTEST_PROMPT_ROW, ROW_MULTIPLE = 1.25, 128, 64
WORKED_COLUMNS = ("solution", "response")


def with_objective(run: RunConfig, *, reward: RewardSource | None, may_use_pairs: bool) -> RunConfig:
    """The run with the format of its files. It learns from `reward`, or from pairs if the files hold them."""
    run = with_found_formats(run) if reward is None else run
    (source,) = run.named_sources().values()
    if reward is not None:
        phase = PhaseConfig(objective="grpo", reward=reward.name, reward_digest=reward.digest, max_answer_tokens=1)
        return run.with_sources({"prompts": replace(source, format="prompts")}, phases=[phase])
    if may_use_pairs and source.format == "chat" and holds_pairs(source):
        return replace(run, sources={"pairs": replace(source, format="pairs")}, phases=[PhaseConfig(objective="dpo")])
    return run


def choose_passes(steps_per_pass: float) -> float:
    return min(MOST_PASSES, max(1.0, WANTED_STEPS / max(1.0, steps_per_pass)))


def with_prompt_rows(
    run: RunConfig, tokenizer: Any, reward: RewardSource, *, longest_row: Callable[[float], int]
) -> RunConfig:
    """A GRPO run with the lengths of its answers and rows. A row has room for about one prompt with all its answers.

    `longest_row(tokens)`: the longest row that is allowed if one of that length is needed. Raises SwarmError if the
    prompts or the reward cannot be used."""
    (source,) = run.sources.values()
    (phase,) = run.phases
    encoder = AnswerEncoder(tokenizer)
    samples = (sample for sample in typical_samples(source, LocalFiles())[0] if sample.text)
    records = [json.loads(sample.text) for sample in spread_sample(samples, PROMPTS_MEASURED)]
    records = [record for record in records if record["answer"] or reward.path is not None]
    with contextlib.closing(Reward(reward)) as scorer:
        scorer.start()
        if records and all(map(scorer.problem, records)):
            raise ConfigError(
                f"--reward {reward.name} cannot use any row",
                why=f"in the first, {scorer.problem(records[0])}",
                do="choose another reward, or name the column of the answers with --text-field",
            )
    encoded: list[Continuation] = list(filter(None, map(encoder.prompt, records)))
    if not encoded:
        wanted = "a prompt" if reward.path is not None else "a prompt and an answer"
        raise ConfigError(
            f"no row has {wanted}",
            why=f"--reward {reward.name} needs them",
            do="name their columns with --prompt-field and --text-field",
        )
    prompts, answers = ([len(part) for part in parts] for parts in zip(*encoded, strict=True))
    thinks = reply_parser(tokenizer).may_think(encoded[0].prompt)
    is_copied = phase.reward in COPYING_REWARDS and not thinks
    worked = 0 if is_copied else _worked_answer_tokens(records, answers, tokenizer)
    longest = math.ceil(ANSWER_ROOM * (max(answers) if is_copied else worked))
    longest = max(longest, 0 if is_copied else PhaseConfig.max_answer_tokens) + THOUGHT_TOKENS * thinks
    most = longest_row(ANSWER_ROOM * _usual_longest(prompts) + longest)
    longest = min(longest, max(most // 2, most - math.ceil(ANSWER_ROOM * _usual_longest(prompts))))
    group = statistics.fmean(prompts) + phase.group_size * (statistics.fmean(answers) if is_copied else longest / 4)
    length = max(SHORTEST_PROMPT_ROW, ANSWER_ROOM * max(prompts) + longest, group)
    train = TrainConfig(sequence_length=min(most, ROW_MULTIPLE * math.ceil(length / ROW_MULTIPLE)))
    return replace(run, train=train, phases=[replace(phase, max_answer_tokens=longest)])


def _worked_answer_tokens(records: list[dict[str, Any]], answers: list[int], tokenizer: Any) -> int:
    """How long the data's own solutions are, which may be in another column than the final answers."""
    cells = (record["row"].get(name) for record in records for name in WORKED_COLUMNS)
    solutions = tokenize_texts([cell for cell in cells if isinstance(cell, str)], tokenizer)
    return max(_usual_longest(answers), _usual_longest([*map(len, solutions)] or [0]))


def _usual_longest(lengths: list[int]) -> int:
    return sorted(lengths)[math.ceil(USUAL_SHARE * (len(lengths) - 1))]


def format_pairs(batch: Batch, tokenizer: Any, *, width: int) -> Iterator[str]:
    """Lines with the first pair of each row."""
    targets = targets_of(batch.tokens, batch.segments)
    for row, (chosen, rejected, *_) in enumerate(batch.answer_lengths):
        places = (targets[row] != IGNORED).nonzero()[:, 0]
        spans = torch.arange(int(places[0])), places[:chosen], places[chosen : chosen + rejected]
        prompt, *answers = (str(tokenizer.decode(batch.tokens[row, span].tolist())) for span in spans)
        yield f"pair {row + 1}"
        yield from format_answers(prompt, zip(("chosen", "rejected"), answers, strict=True), width=width)


def format_groups(groups: list[list[Rollout]], tokenizer: Any, *, width: int) -> Iterator[str]:
    """Lines with each prompt and its different answers, the best first."""
    for number, group in enumerate(groups, 1):
        prompt = group[0].prompt
        texts = [rollout.text for rollout in group]
        rewards = {rollout.text: rollout.reward for rollout in sorted(group, key=lambda one: -(one.reward or 0.0))}
        answers = [("wanted", prompt.record["answer"])] if prompt.record["answer"] else []
        for text, reward in rewards.items():
            times = f"  ({texts.count(text)} times)" if texts.count(text) > 1 else ""
            answers.append(("no reward" if reward is None else f"reward {reward:.2g}", text + times))
        yield f"prompt {number}"
        yield from format_answers(str(tokenizer.decode(list(prompt.ids))), answers, width=width)

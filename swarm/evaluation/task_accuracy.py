"""Accuracy on questions: RAFT with the protocol of HELM, and held-out examples of a run's own tasks.

The model's likeliest answer is compared with the right one in normal form (answer_metrics.py).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.tokenizer import tokenise_answers
from swarm.evaluation import raft_benchmark
from swarm.evaluation.answer_metrics import final_answer, macro_f1, mean, quasi_exact_match
from swarm.inference.generation import generate_answer, generate_tokens, ids_to_text, make_token_sampler, text_to_ids
from swarm.inference.opened_model import OpenedModel

OnProgress = Callable[[str, int, int], None]
SPARE_TOKENS = 8


@dataclass(frozen=True)
class Score:
    name: str
    questions: int
    quasi_exact_match: float
    """fraction of the answers that are right"""
    macro_f1: float
    shortened: int = 0
    """number of prompts that were too long for the model, so that examples were left out"""


def ask_raft(
    target: OpenedModel, tasks: Sequence[raft_benchmark.RaftTask], *, questions_max: int | None = None,
    on_progress: OnProgress = lambda what, done, total: None,
) -> list[Score]:
    """One score for each task: the mean over three trials of 40 questions.

    `questions_max`: ask only this many questions of each trial, for a quick look; the score is then not HELM's."""
    return [_ask_task(target, task, questions_max, on_progress) for task in tasks]


def _ask_task(
    target: OpenedModel, task: raft_benchmark.RaftTask, questions_max: int | None, on_progress: OnProgress
) -> Score:
    trials: dict[int, list[raft_benchmark.RaftQuestion]] = {}
    for question in raft_benchmark.questions(task):
        trials.setdefault(question.trial, []).append(question)
    asked = {trial: found[:questions_max] for trial, found in trials.items()}
    total, done, shortened = sum(map(len, asked.values())), 0, 0
    matches, f1s = [], []
    for found in asked.values():
        answers = []
        for question in found:
            prompt, is_whole = _fitting(target, question.prompt)
            shortened += not is_whole
            answers.append(generate_answer(
                target.model, target.tokenizer, prompt, target.prompt_format,
                max_tokens=raft_benchmark.ANSWER_TOKENS_MAX
            ))
            done += 1
            on_progress(task.name, done, total)
        rights = [question.right for question in found]
        matches += [quasi_exact_match(*pair) for pair in zip(answers, rights, strict=True)]
        f1s.append(macro_f1(answers, rights))
    return Score(task.name, total, mean(matches), mean(f1s), shortened)


def _fitting(target: OpenedModel, prompt: raft_benchmark.RaftPrompt) -> tuple[str, bool]:
    """(the prompt with as many of its examples as leave room for the answer, whether these are all).

    If the question alone is too long, HELM cuts off its end, which would leave nothing to answer. Here its beginning is
    cut off (`generate_answer`)."""
    prompt_format = target.prompt_format
    room = prompt_format.sequence_length - len(prompt_format.leading_ids) - raft_benchmark.ANSWER_TOKENS_MAX
    for count in range(len(prompt.examples), 0, -1):
        text = prompt.text(count)
        if len(text_to_ids(target.tokenizer, text)) <= room:
            return text, count == len(prompt.examples)
    return prompt.text(0), False


def ask_tasks(
    target: OpenedModel, examples: Mapping[str, Sequence[tuple[str, str]]], *,
    on_progress: OnProgress = lambda what, done, total: None,
) -> list[Score]:
    """One score for each source in `examples`: source -> (prompt, right answer).

    Only the final answer of a chain of thought counts. If the right answer is one line, the model's ends with its first
    line."""
    found = []
    for name, pairs in examples.items():
        answers = []
        for number, (prompt, right) in enumerate(pairs, start=1):
            answers.append(final_answer(generate_answer(
                target.model, target.tokenizer, prompt, target.prompt_format,
                max_tokens=2 * len(text_to_ids(target.tokenizer, right)) + SPARE_TOKENS,
                stop=None if "\n" in right.strip() else "\n",
            )))
            on_progress(name, number, len(pairs))
        rights = [final_answer(right) for _, right in pairs]
        matches = [quasi_exact_match(*pair) for pair in zip(answers, rights, strict=True)]
        found.append(Score(name, len(pairs), mean(matches), macro_f1(answers, rights)))
    return found


def ask_chats(
    target: OpenedModel, chats: Mapping[str, Sequence[dict[str, Any]]], *,
    on_progress: OnProgress = lambda what, done, total: None,
) -> list[Score]:
    """One score for each source of chats. The model generates the last answer of each chat from the earlier turns."""
    found, choose = [], make_token_sampler(target.prompt_format)
    for name, held_out in chats.items():
        questions, answers = list(_last_turns(target.tokenizer, held_out)), []
        for number, (prompt, right) in enumerate(questions, start=1):
            most = 2 * len(right) + SPARE_TOKENS
            written = generate_tokens(target.model, prompt, target.prompt_format, choose=choose, max_tokens=most)
            answers.append(ids_to_text(target.tokenizer, list(written)).strip())
            on_progress(name, number, len(questions))
        rights = [ids_to_text(target.tokenizer, right).strip() for _, right in questions]
        matches = [quasi_exact_match(*pair) for pair in zip(answers, rights, strict=True)]
        found.append(Score(name, len(questions), mean(matches), macro_f1(answers, rights)))
    return found


def _last_turns(
    tokenizer: PreTrainedTokenizerBase, chats: Sequence[dict[str, Any]]
) -> Iterator[tuple[list[int], list[int]]]:
    """Token ids of (the earlier turns, the last answer). Chats that the template refuses are left out."""
    template = ChatTemplate(tokenizer)
    for chat in chats:
        if "completion" in chat:
            (answer,) = tokenise_answers([(chat["prompt"], chat["completion"])], tokenizer)
            yield text_to_ids(tokenizer, chat["prompt"]), answer.tolist()
            continue
        with contextlib.suppress(TemplateError):
            for text in template.write(chat)[-1:]:
                ids, answers = template.tokens.encode_answers(*text)
                yield ids[: answers[-1][0]], ids[answers[-1][0] :]


def average(scores: Sequence[Score]) -> dict[str, float]:
    """The mean over the tasks, as in HELM's score for RAFT."""
    return {
        "quasi_exact_match": mean(score.quasi_exact_match for score in scores),
        "macro_f1": mean(score.macro_f1 for score in scores),
    }

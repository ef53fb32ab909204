"""Accuracy on questions: RAFT with the protocol of HELM, and rows of a run's own tasks or of a file."""

import re
import string
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from swarm.data.rewards.answers import final_answer, normalize
from swarm.data.rewards.reward import Reward
from swarm.evaluation.dataset import Dataset, Example, Subset
from swarm.evaluation.generation import generate_answers
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.offline import raft_benchmark
from swarm.inference.generation import text_to_ids
from swarm.inference.opened_model import OpenedModel

OnProgress = Callable[[str, int, int], None]
_ARTICLES = re.compile(r"\b(?:a|an|the)\b")
_NO_MARKS = str.maketrans("", "", string.punctuation)


@dataclass(frozen=True)
class Score:
    name: str
    questions: int
    quasi_exact_match: float
    """The fraction of the answers that are right"""
    macro_f1: float
    shortened: int = 0
    """The number of prompts that were too long for the model, so that examples were left out"""
    reward: float | None = None
    """The mean reward, if that gives partial credit"""
    chrf: float | None = None
    """The mean overlap from 0 to 100, if the answers are free text"""


def ask_raft(
    target: OpenedModel,
    tasks: Sequence[raft_benchmark.RaftTask],
    *,
    questions_max: int | None = None,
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
    total = sum(map(len, asked.values()))
    done = 0
    shortened = 0
    matches, f1s = [], []
    for found in asked.values():
        fitted = [_fitting(target, question.prompt) for question in found]
        shortened += sum(not is_whole for _, is_whole in fitted)
        examples = [Example(task.name, {"task": ""}, ids, "", raft_benchmark.ANSWER_TOKENS_MAX) for ids, _ in fitted]
        answers = []
        for answer in generate_answers(target.model, target.tokenizer, target.prompt_format, examples):
            answers.append(answer.text)
            done += 1
            on_progress(task.name, done, total)
        rights = [question.right for question in found]
        matches += [quasi_exact_match(*pair) for pair in zip(answers, rights, strict=True)]
        f1s.append(macro_f1(answers, rights))
    return Score(task.name, total, mean(matches), mean(f1s), shortened)


def _fitting(target: OpenedModel, prompt: raft_benchmark.RaftPrompt) -> tuple[tuple[int, ...], bool]:
    """(the prompt with as many of its examples as leave room for the answer, whether these are all).

    If the question alone is too long, HELM cuts off its end, which would leave nothing to answer. Here its beginning is
    cut off."""
    prompt_format = target.prompt_format
    room = prompt_format.sequence_length - len(prompt_format.leading_ids) - raft_benchmark.ANSWER_TOKENS_MAX
    for count in range(len(prompt.examples), -1, -1):
        if len(ids := text_to_ids(target.tokenizer, prompt.text(count))) <= room:
            break
    return tuple(ids[-max(1, room) :]), 0 < count == len(prompt.examples)


def measure_model(
    target: OpenedModel,
    dataset: Dataset,
    subset: Subset,
    reward: Reward | None,
    on_progress: Callable[[int, int], None],
) -> Measurement:
    """Measure all of `subset`. Without a time limit, prompts of similar length can share a batch."""
    measured = Measurement(dataset)
    examples = dataset.examples
    total = sum(map(len, subset))
    order = sorted(subset.answers, key=lambda index: (examples[index].max_tokens, len(examples[index].prompt)))
    measured.measure(
        target.model, target.prompt_format, Subset(subset.losses, order), reward=reward, on_progress=on_progress
    )
    on_progress(total, total)
    return measured


def ask_questions(
    target: OpenedModel,
    dataset: Dataset,
    *,
    reward: Reward | None = None,
    on_progress: OnProgress = lambda what, done, total: None,
) -> tuple[list[Score], list[dict[str, Any]]]:
    """One score for each source of the questions, and each answer with its reward as plain data.

    An answer is right if it earns at least 1 of `reward`, by default `exact`. Rows that it cannot use do not count."""
    asked = [index for index, one in enumerate(dataset.examples) if one.is_scored]
    measured = measure_model(target, dataset, Subset([], asked), reward, partial(on_progress, "answers"))
    rows: list[dict[str, Any]] = [
        {
            "source": question.source,
            "prompt": question.text,
            "expected": question.reference,
            "answer": answer.text,
            "reply": answer.reply,
            "reward": answer.reward,
            "is_cut": answer.is_cut,
            **({"chrf": measured.overlap(index)} if question.is_free else {}),
            **({"error": answer.error} if answer.error else {}),
        }
        for index, question, answer in ((index, dataset.examples[index], measured.answers[index]) for index in asked)
    ]
    scored = [row for row in rows if row["reward"] is not None]
    names = dict.fromkeys(row["source"] for row in scored)
    return [_score(name, [row for row in scored if row["source"] == name]) for name in names], rows


def _score(name: str, rows: list[dict[str, Any]]) -> Score:
    rights = [row["expected"] for row in rows]
    answers = [row["expected"] if row["reward"] >= 1 else row["reply"] for row in rows]
    f1 = macro_f1(answers, rights, normalize=lambda text: normalize(final_answer(text)))
    rewards = [row["reward"] for row in rows]
    partial = None if set(rewards) <= {0, 1} else mean(rewards)
    chrf = mean(row["chrf"] for row in rows) if "chrf" in rows[0] else None
    return Score(name, len(rows), mean(reward >= 1 for reward in rewards), f1, reward=partial, chrf=chrf)


def average(scores: Sequence[Score]) -> dict[str, float]:
    """The mean over the tasks, as in HELM's score for RAFT."""
    return {
        "quasi_exact_match": mean(score.quasi_exact_match for score in scores),
        "macro_f1": mean(score.macro_f1 for score in scores),
    }


def normal_form(text: str) -> str:
    """Lower-case the text, delete punctuation and articles, and collapse white space."""
    return " ".join(_ARTICLES.sub(" ", text.lower().translate(_NO_MARKS)).split())


def quasi_exact_match(answer: str, right: str) -> bool:
    """Whether both are equal in normal form. An empty answer is never right.

    This is how HELM measures RAFT. Articles, punctuation and case do not count ("The University." is "university"), all
    else must be equal (https://arxiv.org/abs/2211.09110, appendix C; SQuAD's normal form). So an answer with more words
    than the right one is wrong. It is only for RAFT, since it takes -5 for 5 and deletes the answer "A". All other
    answers are compared by data/rewards/answers.py."""
    found = normal_form(answer)
    return found != "" and found == normal_form(right)


def macro_f1(
    answers: Sequence[str],
    rights: Sequence[str],
    *,
    labels: Iterable[str] = (),
    normalize: Callable[[str], str] = normal_form,
) -> float:
    """Mean over the labels of their F1 (harmonic mean of precision and recall), 0 to 1.

    The labels are those in `rights` and `labels`, in normal form. A label that neither occurs nor is answered does not
    count. An answer that is not a label is a false negative for the right label, and no false positive.
    Raises ValueError if there are not as many answers as `rights`, or none.
    """
    if len(answers) != len(rights) or not rights:
        raise ValueError(f"{len(answers)} answers to {len(rights)} questions")
    pairs = [(normalize(answer), normalize(right)) for answer, right in zip(answers, rights, strict=True)]
    scores = []
    for label in {normalize(label) for label in labels} | {right for _, right in pairs}:
        hits = sum(answer == right == label for answer, right in pairs)
        named = sum((answer == label) + (right == label) for answer, right in pairs)
        if named:
            scores.append(2 * hits / named)
    return sum(scores) / len(scores)


def mean(values: Iterable[float]) -> float:
    """The mean of at least one value."""
    found = list(values)
    return sum(found) / len(found)

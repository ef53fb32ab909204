"""Held-out chats, pairs, prompts and tasks as questions for a model, and its greedy answers to them."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.examples.post_training import AnswerEncoder
from swarm.data.files.local_files import LocalFiles
from swarm.data.rewards.answers import THOUGHT_TOKENS, exact_reward, final_answer, may_think
from swarm.data.rewards.reward import Completion, Reward, RewardRaised
from swarm.data.rewards.rollouts import PROMPT_END_TOKENS, decode_reply
from swarm.data.stream.held_out_data import held_out_chats, held_out_questions
from swarm.data.text.chat_template import plain_template
from swarm.data.text.tokenizer import start_ids
from swarm.evaluation.answer_cache import active_cache
from swarm.host.device import is_out_of_memory
from swarm.inference.generation import (
    InferenceModel,
    PromptFormat,
    generate_tokens,
    ids_to_text,
    make_token_sampler,
    text_to_ids,
)
from swarm.inference.local_model import LocalModel
from swarm.model.architecture import max_positions
from swarm.model.objectives.sampling import sample_answers
from swarm.model.segment_support import longest_packed_row

FEWEST_ANSWER_TOKENS, SPARE_TOKENS = 32, 8
"""An answer may be twice as long as the reference and `SPARE_TOKENS` more, and at least this long"""
CHECKABLE_CHARS = 200
"""Longer final answers are free text, which a model cannot be expected to reproduce"""
BATCH_TOKENS, BATCH_ROWS = 2_048, 32

Row = dict[str, Any]
"""A chat, pair or prompt as the readers write it (data/text/), or a task as {"task": its prompt, "answer": ..}"""
T = TypeVar("T")


@dataclass(frozen=True)
class Question:
    source: str
    row: Row
    prompt: tuple[int, ...]
    answer: tuple[int, ...]
    """The tokens of the reference; empty if the row has none to learn"""
    reference: str
    max_tokens: int
    rejected: tuple[int, ...] = ()
    """The prompt and the rejected answer of a pair"""
    rejected_tokens: int = 0

    @property
    def text(self) -> str:
        """The prompt without the chat template: the last message, or the text to continue."""
        if "messages" not in self.row:
            return str(self.row.get("task") or self.row["prompt"])
        return next((str(one["content"]) for one in reversed(self.row["messages"]) if one["role"] == "user"), "")

    @property
    def ends_with_line(self) -> bool:
        """Models that were shown several tasks in a row continue with the next one."""
        return "task" in self.row and "\n" not in self.reference

    @property
    def key(self) -> Hashable:
        """Questions with equal keys get the same greedy answer from a model."""
        return self.prompt, self.max_tokens, self.ends_with_line


class Answer(NamedTuple):
    text: str
    reply: str
    """The text without a thought"""
    ids: tuple[int, ...]
    is_cut: bool


def held_out_examples(
    run: RunConfig, *, most: int, files: LocalFiles | None, cache: Path | None = None
) -> dict[str, list[Row]]:
    """Source -> at most `most` of its held-out rows. Plain text is left out. Raises SwarmError."""
    formats = {source.format for source in run.named_sources().values()}
    has_tasks = bool(formats - {"text", "chat", "pairs", "prompts"})
    tasks = held_out_questions(run, most=most, files=files, cache=cache) if has_tasks else {}
    return {
        **{name: [{"task": one.prompt, "answer": one.answer} for one in found] for name, found in tasks.items()},
        **held_out_chats(run, most=most, files=files, cache=cache),
    }


def make_encoder(tokenizer: PreTrainedTokenizerBase) -> AnswerEncoder:
    """A tokenizer without a chat template gets the one that a run would give it."""
    if not tokenizer.chat_template:
        tokenizer.chat_template = plain_template(start=bool(start_ids(tokenizer)))
    return AnswerEncoder(tokenizer)


def encode_question(source: str, row: Row, encoder: AnswerEncoder, tokenizer: Any) -> Question | None:
    """None if the chat template refuses the row."""
    if "task" in row:
        limit = 2 * len(text_to_ids(tokenizer, row["answer"])) + SPARE_TOKENS
        return Question(source, row, tuple(text_to_ids(tokenizer, row["task"])), (), row["answer"], limit)
    pair = encoder.pair(row) if "rejected" in row else None
    encoded = pair[0] if pair else encoder.prompt(row) if "asked" in row else encoder.last_answer(row)
    if encoded is None:
        return None
    prompt, answer = encoded
    thinks = may_think(tokenizer.decode(list(prompt[-PROMPT_END_TOKENS:])), str(tokenizer.chat_template))
    limit = max(FEWEST_ANSWER_TOKENS, 2 * len(answer) + SPARE_TOKENS) + THOUGHT_TOKENS * thinks
    if "asked" in row:
        return Question(source, row, prompt, (), row["answer"], limit)
    # the template's last token ends the turn, but need not be marked as special
    question = Question(source, row, prompt, answer, decode_reply(tokenizer, prompt, answer[:-1]), limit)
    if pair is None:
        return question
    return replace(question, rejected=pair[1].prompt + pair[1].answer, rejected_tokens=len(pair[1].answer))


def encode_questions(rows: Mapping[str, Sequence[Row]], tokenizer: PreTrainedTokenizerBase) -> list[Question | None]:
    if not rows:
        return []
    encoder = make_encoder(tokenizer)
    return [encode_question(source, row, encoder, tokenizer) for source, found in rows.items() for row in found]


def is_checkable(questions: Sequence[Question]) -> bool:
    """Whether these questions have answers that can be right or wrong, such as labels or results."""
    lengths = [len(final_answer(question.reference)) for question in questions]
    return bool(lengths) and 0 < statistics.median(lengths) <= CHECKABLE_CHARS


def spread(items: Sequence[T], count: float) -> list[T]:
    """At most `count` of the items, evenly spaced, since files are often sorted."""
    wanted = len(items) if count >= len(items) else math.ceil(count)
    return [items[index * len(items) // wanted] for index in range(wanted)]


def within_tokens(questions: Sequence[Question], tokens: float) -> list[Question]:
    """As many of the questions as have about this many tokens."""
    total = sum(len(one.prompt) + max(len(one.answer), 1) + one.rejected_tokens for one in questions)
    return spread(questions, len(questions) * min(1, tokens / max(1, total)))


def context_length(model: InferenceModel, prompt_format: PromptFormat) -> int:
    """The most tokens that a question and its answer may have. It can exceed the sequence length of the training."""
    positions = max_positions(model.module.config) if isinstance(model, LocalModel) else prompt_format.sequence_length
    return (positions or 2**31) - len(prompt_format.leading_ids)


def generate_answers(
    model: InferenceModel,
    tokenizer: PreTrainedTokenizerBase,
    prompt_format: PromptFormat,
    questions: Sequence[Question],
    *,
    between: Callable[[], None] = lambda: None,
    on_progress: Callable[[int], None] = lambda done: None,
) -> list[Answer]:
    """The greedy answer to each question. A prompt that leaves no room for an answer loses its beginning.

    `between` is called before each token, and may raise to abort."""
    length = context_length(model, prompt_format)
    fitted = [_fit(question, length) for question in questions]
    prompt_format = replace(prompt_format, sequence_length=length + len(prompt_format.leading_ids))
    cache = active_cache()
    missing = [question for question in fitted if question.key not in cache]
    done = len(fitted) - len(missing)
    for indices in _batches(missing, length, BATCH_ROWS if _can_batch(model, prompt_format) else 1):
        batch = [missing[index] for index in indices]
        for question, ids in zip(batch, _generate(model, tokenizer, prompt_format, batch, between), strict=True):
            cache[question.key] = ids[: question.max_tokens]
        on_progress(done := done + len(batch))
    return [_decode(tokenizer, question, cache[question.key]) for question in fitted]


def _fit(question: Question, length: int) -> Question:
    limit = max(min(question.max_tokens, length - len(question.prompt)), min(question.max_tokens, length // 4), 1)
    return replace(question, prompt=question.prompt[limit - length :], max_tokens=limit)


def _can_batch(model: InferenceModel, prompt_format: PromptFormat) -> bool:
    """Batches are padded, and recurrent layers would read the padding."""
    is_causal = not prompt_format.has_bidirectional_prompt and not prompt_format.leading_ids
    return isinstance(model, LocalModel) and is_causal and longest_packed_row(model.module.config) != 0


def _batches(questions: Sequence[Question], length: int, max_rows: int) -> Iterator[list[int]]:
    """Indices of questions of similar length."""
    batch: list[int] = []
    for index in sorted(range(len(questions)), key=lambda at: (questions[at].max_tokens, len(questions[at].prompt))):
        width = max(len(questions[at].prompt) for at in [*batch, index]) + questions[index].max_tokens
        if batch and (len(batch) == max_rows or width > length or (len(batch) + 1) * width > BATCH_TOKENS):
            yield batch
            batch = []
        batch.append(index)
    if batch:
        yield batch


def _generate(
    model: InferenceModel,
    tokenizer: PreTrainedTokenizerBase,
    prompt_format: PromptFormat,
    batch: list[Question],
    between: Callable[[], None],
) -> list[list[int]]:
    """The tokens of each answer, without the one that ends it."""
    if len(batch) > 1 and isinstance(model, LocalModel):
        stops = {prompt_format.end, prompt_format.end_of_turn or prompt_format.end, *prompt_format.stops}
        try:
            groups = sample_answers(
                model.module,
                [one.prompt for one in batch],
                per_prompt=1,
                max_tokens=batch[-1].max_tokens,
                stops=stops,
                num_tokens=prompt_format.num_tokens,
                generator=None,
                between=between,
            )
            return [[token for token in answer.ids if token not in stops] for (answer,) in groups]
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
    found: list[list[int]] = [[] for _ in batch]
    choose = make_token_sampler(prompt_format)
    for question, ids in zip(batch, found, strict=True):
        between()
        for token in generate_tokens(
            model, question.prompt, prompt_format, choose=choose, max_tokens=question.max_tokens
        ):
            between()
            ids.append(token)
            if question.ends_with_line and "\n" in ids_to_text(tokenizer, [token]):
                break
    return found


def _decode(tokenizer: PreTrainedTokenizerBase, question: Question, ids: list[int]) -> Answer:
    text = ids_to_text(tokenizer, ids)
    if question.ends_with_line and "\n" in text:
        line = text.partition("\n")[0]
        return Answer(line, line.strip(), tuple(ids), is_cut=False)
    return Answer(text, decode_reply(tokenizer, question.prompt, ids), tuple(ids), len(ids) == question.max_tokens)


def score_answer(question: Question, answer: Answer, reward: Reward | None = None) -> float | None:
    """The reward of an answer, by default `exact`. None if the reward cannot use the row. Raises RewardError."""
    if reward is None:
        return exact_reward(answer.reply, question.reference) if question.reference else None
    record = {"asked": question.text, "row": {}, **question.row, "answer": question.reference}
    try:
        return reward.score([Completion(record, answer.text, answer.ids, answer.reply)])[0]
    except RewardRaised:
        return None

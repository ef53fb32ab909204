"""The examples on which a model is measured, in the tokens of that model."""

import hashlib
import json
import math
import re
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from transformers import PreTrainedTokenizerBase

from swarm.checkpoint.scores.scorecard import MAX_SAMPLES
from swarm.data.base.batch import Batch
from swarm.data.examples.post_training import AnswerEncoder
from swarm.data.files.credentials import ALL_FORMS
from swarm.data.replies.reply_parser import reply_parser
from swarm.data.rewards.answers import THOUGHT_TOKENS, final_answer
from swarm.data.text.chat_template import plain_template
from swarm.data.text.tokenizer import start_ids
from swarm.evaluation.free_text import CHECKABLE_CHARS, is_free_text
from swarm.inference.generation import ids_to_text, text_to_ids

FEWEST_ANSWER_TOKENS, SPARE_TOKENS = 32, 8
"""An answer may be twice as long as the reference and `SPARE_TOKENS` more, and at least this long"""
FREE_ANSWERS, FREE_ANSWER_TOKENS = 16, 128
"""Answers that cannot be right or wrong get only a score of overlap, for which a few short ones suffice"""
OPENING_TOKENS, CONTINUATION_TOKENS = 24, 40
GENERAL_SOURCE = "general text"
_EMPTY_THOUGHT = re.compile(r"\s*(<[^<>]+>\s*)?</[^<>]+>\s*")

Row = dict[str, Any]
"""A chat, pair or prompt as the readers write it (data/text/), a task as {"task": its prompt, "answer": ..}, or a
sequence of text as {"opening": its first words}"""


@dataclass(frozen=True)
class Example:
    source: str
    row: Row
    prompt: tuple[int, ...]
    reference: str
    max_tokens: int
    sequences: tuple[Batch, ...] = ()
    """Those whose loss is measured: the prompt with the reference, and for a pair also with the rejected answer"""
    is_scored: bool = True
    """Whether a generated answer can be right or wrong"""
    is_free: bool = False
    """Whether the answers of its source are free text, which is scored by its overlap (free_text.py)"""
    is_unsent: bool = False
    """Whether the row may be one that the newcomers of its run do not get"""

    @property
    def text(self) -> str:
        """The prompt without the chat template: the last message, or the text to continue."""
        if "messages" not in self.row:
            return str(self.row.get("task") or self.row.get("prompt") or self.row.get("opening", ""))
        return next((str(one["content"]) for one in reversed(self.row["messages"]) if one["role"] == "user"), "")

    @property
    def references(self) -> list[str]:
        """All right answers (accepted_answers.py)."""
        return list(dict.fromkeys([self.reference, *self.row.get("accepted", ())]))

    @property
    def is_quotable(self) -> bool:
        """Whether a score may show this example. The held-out rows of a stored run can have access tokens and hidden
        text."""
        return not (self.is_unsent or ALL_FORMS.occur_in(json.dumps(self.row, default=str)))

    @property
    def is_exact(self) -> bool:
        """Whether an answer is scored by an exact match or a reward."""
        return self.is_scored and not self.is_free

    @property
    def tools(self) -> Any:
        """Those whose calls are compared as calls. A row with a reward has its answer as text."""
        return None if "asked" in self.row else self.row.get("tools")

    @property
    def is_plain_text(self) -> bool:
        return "opening" in self.row

    @property
    def ends_with_line(self) -> bool:
        """Whether the answer ends at the end of its line. Models that were shown several tasks in a row continue with
        the next one."""
        return "task" in self.row and "\n" not in self.reference

    @property
    def length(self) -> int:
        return max([len(self.prompt), *map(Batch.numel, self.sequences)])


class Subset(NamedTuple):
    """The indices of the examples whose loss is measured, and of those for which an answer is generated."""

    losses: list[int]
    answers: list[int]


@dataclass(frozen=True)
class Dataset:
    tokenizer: PreTrainedTokenizerBase
    examples: list[Example]
    unusable: int = 0
    """The number of further rows, which are too long or which the chat template refuses"""

    @property
    def general(self) -> list[int]:
        """The indices of the examples that are not from the run's text (forgetting.py)."""
        return [index for index, one in enumerate(self.examples) if one.source == GENERAL_SOURCE]

    @property
    def num_rows(self) -> int:
        """The number of rows of the run's text, including the unusable ones."""
        return len(self.examples) - len(self.general) + self.unusable

    @property
    def digest(self) -> str:
        ids = b"".join(row.tokens.numpy().tobytes() for one in self.examples for row in one.sequences)
        prompts = "".join(repr((one.prompt, *one.references)) for one in self.examples if one.is_scored)
        return hashlib.sha256(ids + prompts.encode()).hexdigest()[:32]

    @property
    def whole(self) -> Subset:
        """The subset with all losses and all scored answers. If none are scored, a few answers to show."""
        numbered = list(enumerate(self.examples))
        scored = [index for index, one in numbered if one.is_scored]
        free = spread([index for index, one in numbered if not one.is_plain_text], FREE_ANSWERS)
        losses = [index for index, one in numbered if one.sequences]
        return Subset(losses, scored or free or spread(losses, MAX_SAMPLES))


def make_dataset(
    rows: Mapping[str, Sequence[Row]],
    windows: Sequence[Batch],
    tokenizer: PreTrainedTokenizerBase,
    *,
    length: int,
    max_tokens: int | None = None,
    is_scored: bool = False,
    has_reward: bool = False,
) -> Dataset:
    """Encode rows and windows of text for scoring. `windows`: single sequences of text. Rows with more than `length`
    tokens are unusable. A source is scored if its answers are short, or with `is_scored`. With `has_reward`, every
    source is, and none is free text. `max_tokens`: a limit for all answers."""
    examples = [text_example(window, tokenizer) for window in windows]
    for source, found in rows.items():
        usable = [one for one in encode_examples(source, found, tokenizer, length) if one and one.length <= length]
        usual_chars = statistics.median([len(final_answer(one.reference)) for one in usable] or [0])
        if not has_reward and is_free_text([(one.text, one.reference) for one in usable]):
            usable = [replace(one, is_free=True) for one in usable]
        if not (is_scored or has_reward or 0 < usual_chars <= CHECKABLE_CHARS):
            usable = [
                replace(one, is_scored=False, max_tokens=min(one.max_tokens, FREE_ANSWER_TOKENS)) for one in usable
            ]
        examples += [replace(one, max_tokens=max_tokens or one.max_tokens) for one in usable]
    return Dataset(tokenizer, examples, len(windows) + sum(map(len, rows.values())) - len(examples))


def text_example(window: Batch, tokenizer: PreTrainedTokenizerBase, source: str = "") -> Example:
    ids = _whole_words(tuple(window.tokens[0, : OPENING_TOKENS + 1].tolist()), tokenizer)
    return Example(source, {"opening": ids_to_text(tokenizer, ids)}, ids, "", CONTINUATION_TOKENS, (window,), False)


def _whole_words(ids: tuple[int, ...], tokenizer: PreTrainedTokenizerBase) -> tuple[int, ...]:
    """The tokens up to the last space, and from the first one unless they begin like a sentence or a word. A script
    without spaces is cut between two characters."""
    text = ids_to_text(tokenizer, ids)
    heads = {end: ids_to_text(tokenizer, ids[:end]) for end in range(1, len(ids))}
    following = {end: text[len(head) :][:1] for end, head in heads.items() if head and text.startswith(head)}
    cuts = [end for end, character in following.items() if character.isspace()]
    if len(cuts) < 2:
        cuts = [end for end, character in following.items() if character not in ("", "\ufffd")]
    if len(cuts) < 2:
        return ids[:OPENING_TOKENS]
    is_start_whole = text[0].isspace() or text[0].isupper() or ids[0] in tokenizer.all_special_ids
    return ids[0 if is_start_whole else cuts[0] : cuts[-1]]


def encode_examples(
    source: str, rows: Sequence[Row], tokenizer: PreTrainedTokenizerBase, length: int
) -> list[Example | None]:
    """Encode each row as an example. None for a row that the chat template refuses. A tokenizer without a template gets
    that of a new run. A row with more than `length` tokens may be incomplete."""
    if not tokenizer.chat_template:
        tokenizer.chat_template = plain_template(start=bool(start_ids(tokenizer)))
    encoder = AnswerEncoder(tokenizer, length=length)
    return [_encode(source, row, encoder, tokenizer) for row in rows]


def _encode(source: str, row: Row, encoder: AnswerEncoder, tokenizer: Any) -> Example | None:
    def ids_of(text: str) -> list[int]:
        return text_to_ids(tokenizer, encoder.cutter.cut(text))

    longest = max((len(ids_of(text)) for text in row.get("accepted", ())), default=0)
    if "task" in row:
        limit = 2 * max(longest, len(ids_of(row["answer"]))) + SPARE_TOKENS
        return Example(source, row, tuple(ids_of(row["task"])), row["answer"], limit)
    pair = encoder.pair(row) if "rejected" in row else None
    if "rejected" in row and pair is None:
        return None
    encoded = pair[0] if pair else encoder.prompt(row) if "asked" in row else encoder.last_answer(row)
    if encoded is None:
        return None
    prompt, answer = encoded
    parser = reply_parser(tokenizer)
    if "asked" not in row and parser.may_think(prompt):
        # An empty thought in the reference becomes part of the prompt, as with `enable_thinking=False`
        ends = range(min(OPENING_TOKENS, len(answer) - 1), 0, -1)
        end = next((end for end in ends if _EMPTY_THOUGHT.fullmatch(tokenizer.decode(list(answer[:end])))), 0)
        prompt = prompt + answer[:end]
        answer = answer[end:]
    limit = max(FEWEST_ANSWER_TOKENS, 2 * max(longest, len(answer)) + SPARE_TOKENS)
    if parser.may_think(prompt):
        limit += THOUGHT_TOKENS
    if "asked" in row:
        return Example(source, row, prompt, row["answer"], limit)
    reference = parser.answer(prompt, answer, tools=row.get("tools"))
    return Example(source, row, prompt, reference, limit, tuple(_sequence(*one) for one in pair or [encoded]))


def _sequence(prompt: tuple[int, ...], answer: tuple[int, ...]) -> Batch:
    given = len(prompt) - 1
    length = len(prompt + answer)
    return Batch(torch.tensor([prompt + answer]), (((0, 1), (-given, length - 1)) if given else ((0, length),),))


def translate_dataset(
    dataset: Dataset, tokenizer: PreTrainedTokenizerBase, *, length: int, max_tokens: int | None = None
) -> tuple[Dataset, Dataset]:
    """The examples that another model can take too, in the tokens of the first model and of that one. Plain text
    that is too long for it is split."""
    rows = [one for one in dataset.examples if not one.is_plain_text]
    both = []
    for own, other in zip(rows, encode_examples("", [one.row for one in rows], tokenizer, length), strict=True):
        if other is not None and other.length <= length:
            limit = max_tokens or (other if own.is_scored else own).max_tokens
            both.append((own, replace(other, is_scored=own.is_scored, is_free=own.is_free, max_tokens=limit)))
    unusable = len(rows) - len(both)
    is_same = tokenizer.get_vocab() == dataset.tokenizer.get_vocab()
    waiting = [one.sequences[0] for one in reversed(dataset.examples) if one.is_plain_text]
    while waiting:
        row = waiting.pop()
        ids = text_to_ids(tokenizer, str(dataset.tokenizer.decode(row.tokens[0].tolist())))
        translated = row if is_same else Batch(torch.tensor([ids]))
        if (is_same or row.segments is None) and 1 < translated.numel() <= length and row.num_targets:
            both.append((text_example(row, dataset.tokenizer), text_example(translated, tokenizer)))
        elif row.segments is None and row.numel() > 3 and translated.numel() > length:
            waiting += [Batch(half) for half in reversed(row.tokens.chunk(2, dim=1))]
        else:
            unusable += 1
    return Dataset(dataset.tokenizer, [one for one, _ in both]), Dataset(tokenizer, [one for _, one in both], unusable)


def spread[T](items: Sequence[T], count: float) -> list[T]:
    """Take at most `count` of the items, evenly spaced, since files are often sorted."""
    wanted = len(items) if count >= len(items) else math.ceil(count)
    return [items[index * len(items) // wanted] for index in range(wanted)]

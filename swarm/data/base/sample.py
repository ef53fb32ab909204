"""The intermediate forms of training data: samples, which are independent of a data set's column names, and the
training examples that an objective makes from them."""

from typing import Any, Literal, NamedTuple, Protocol

import numpy as np

Ids = np.ndarray[Any, Any]
"""A vector of token ids, of any integer type"""
CHAT = "chat"


class Sample(NamedTuple):
    """One document, or one example of a task."""

    name: str
    """Decides whether the sample is held out, so it is the same on every machine. Examples: "p3/imdb.jsonl#17",
    "task843_x#3"."""
    text: str
    """The document, the answer of the task, or a chat as JSON (chat_rows.py)"""
    prompt: str = ""
    """The task's input; empty for plain text, `CHAT` for a chat"""
    task: str = ""
    """Name of the task. Samples of the same task can serve as few-shot examples for each other"""
    definition: str = ""
    """Description of the task"""

    @property
    def kind(self) -> Literal["text", "task", "chat"]:
        """Whether the sample is a text, a task or a chat. Not a field, since shared text stores the fields. A chat has
        no `task`, unlike a task that asks `CHAT`."""
        return "chat" if (self.prompt, self.task) == (CHAT, "") else "task" if self.prompt else "text"


def utf8_size(text: str) -> int:
    """The size of a text in UTF-8. Across scripts, bytes predict the number of tokens better than characters do."""
    return len(text) if text.isascii() else len(text.encode("utf-8", "surrogatepass"))


class TrainingExample(NamedTuple):
    tokens: Ids
    """A vector of int32, whose length is from 2 to that of a row"""
    prefix: int
    """The length of the bidirectional prefix, which has no loss. It is shorter than `tokens`"""
    answers: tuple[tuple[int, int], ...] = ()
    """Spans [first, last) that have a loss. The rest is a prompt with causal attention"""


class Objective(Protocol):
    def examples(self, text: Ids, rng: np.random.RandomState, *, prompt: int = 0) -> list[TrainingExample]:
        """Return the training examples of one document or task, given without its end-of-text token.

        `prompt` is the number of leading tokens that are the task's input, or 0 for plain text. The result is
        deterministic given the state of `rng`, and empty for an empty text."""


def truncate_task(text: Ids, prompt: int, room: int) -> tuple[Ids, int, bool]:
    """Truncate a task to `room` tokens. Returns (text, prompt length, whether the text's end is included).

    The prompt is truncated from the left, down to half of `room`, and then the answer from the right."""
    prompt = min(prompt, len(text))
    skipped = min(max(0, len(text) - room), max(0, prompt - room // 2))
    part = text[skipped : skipped + room]
    return part, prompt - skipped, skipped + len(part) == len(text)

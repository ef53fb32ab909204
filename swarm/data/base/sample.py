"""What text is at each step on its way to a row: a sample, whatever the data set calls its columns, then the training
examples that an objective makes of it."""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol

import numpy as np

Ids = np.ndarray[Any, Any]
"""token ids [tokens], of an integer type"""
CHAT = "chat"


class Sample(NamedTuple):
    """One document, or one example of a task."""

    name: str
    """unique in its source, and the same on every machine, since it decides whether the sample is held out:
    "p3/imdb.jsonl#17", "task843_x#3" """
    text: str
    """the document, the answer of the task, or a chat as JSON (chat_rows.py)"""
    prompt: str = ""
    """what a task gives; empty for plain text, `CHAT` for a chat"""
    task: str = ""
    """name of the task: samples of one task can be shown as solved examples before each other"""
    definition: str = ""
    """what the task is, in words"""


class TrainingExample(NamedTuple):
    tokens: Ids
    """int32 [n], with n from 2 to the length of a row"""
    prefix: int
    """the first `prefix` tokens see each other and are not learnt; fewer than n"""
    answers: tuple[tuple[int, int], ...] = ()
    """the parts [first, last) that are learnt, where the rest is a prompt that is read causally"""


class Objective(Protocol):
    def examples(self, text: Ids, rng: np.random.RandomState, *, prompt: int = 0) -> list[TrainingExample]:
        """The training examples of one document or task, given without end-of-text; none of an empty one.

        `prompt`: number of tokens at the beginning of `text` that a task gives; the others are the answer. 0: plain
        text. The same `rng` state gives the same examples."""


def truncate_task(text: Ids, prompt: int, room: int) -> tuple[Ids, int, bool]:
    """(text, prompt, whether the end of the text is in it) of a task in at most `room` tokens.

    Tokens are left out from the beginning of the prompt, down to half of the room, and then from the end of the
    answer."""
    prompt = min(prompt, len(text))
    skipped = min(max(0, len(text) - room), max(0, prompt - room // 2))
    part = text[skipped : skipped + room]
    return part, prompt - skipped, skipped + len(part) == len(text)

"""Finds pairs, choices and passages under the other names that published data sets give them. Runs use these from
format 5 on, and only for a part that no column of chat_columns.py holds."""

from __future__ import annotations

import re
from collections.abc import Sequence

from swarm.data.text.cell_values import cell_text, normalise_key
from swarm.data.text.chat_columns import ANSWERS, CHOSEN, QUESTIONS, REJECTED, FreeColumns
from swarm.data.text.layouts import Derived, same_column

_OPPOSITES = (
    ("chosen", "rejected"), ("accepted", "rejected"), ("preferred", "rejected"), ("preferred", "dispreferred"),
    ("winner", "loser"), ("good", "bad"),
)  # fmt: skip
_NOUNS = ("response", "answer", "completion", "output", "text", "summary", "messages", "conversation")
_PAIR_FORMS = ("{}", *(form for noun in _NOUNS for form in (f"{noun}_{{}}", f"{{}}_{noun}")))
_CHOICE = re.compile(r"((?:option|choice|answer|ending|sol|ans|op)_?|(?=\D))([a-j\d])")
_SYNONYMS = {
    ("passage", "context"): ("article", "paragraph", "story", "document", "support", "body", "passages", "contexts"),
    ("choices", "options"): ("endings", "candidates", "answer_choices", "multiple_choice_targets"),
    ("answer", *ANSWERS): ("answer_key", "correct_option", "gold_answer", "reference_answer", "expected_answer"),
}
"""Maps the usual names of a part to those that mean the same beside a question."""


def derive_spellings(fields: Sequence[str]) -> dict[str, Derived]:
    """The usual columns that some of these `fields` stand for, by name."""
    free = FreeColumns(fields, {})
    derived = _pair(fields)
    if free.take(*QUESTIONS):
        for usual, others in _SYNONYMS.items():
            if not any(map(free.has, usual)):
                column = free.take(*others)
                found = same_column(column) if column else _choices(fields) if "choices" in usual else None
                derived |= {usual[0]: found} if found else {}
    return derived


def _pair(fields: Sequence[str]) -> dict[str, Derived]:
    """Two columns whose names differ only in a word such as chosen and rejected."""
    columns = {normalise_key(name): name for name in fields}
    for words in () if columns.keys() & CHOSEN and columns.keys() & REJECTED else _OPPOSITES:
        for better, worse in (map(form.format, words) for form in _PAIR_FORMS):
            if better in columns and worse in columns:
                return {"chosen": same_column(columns[better]), "rejected": same_column(columns[worse])}
    return {}


def _choices(fields: Sequence[str]) -> Derived | None:
    """Columns that count up, such as A to D or option1 and option2. Each choice keeps the label of its column."""
    matches = {name: match for name in fields if (match := _CHOICE.fullmatch(normalise_key(name)))}
    labels = sorted((match[2].upper(), name) for name, match in matches.items())
    counted = "".join(label for label, _ in labels)
    if len(counted) < 2 or not any(order.startswith(counted) for order in ("ABCDEFGHIJ", "0123456789", "123456789")):
        return None
    return Derived((*matches,), lambda row, note: {key: row[name] for key, name in labels if cell_text(row.get(name))})

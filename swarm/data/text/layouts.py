"""Columns that are derived from others: nested values, and the usual columns of data sets with a layout of their own.

To add a layout, add a function to `_LAYOUTS` that recognizes it by its columns and derives the usual ones."""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

from swarm.data.text.cell_values import Note, cell_text, normalize_key, parse_cell
from swarm.data.text.chat_columns import CHOSEN, VERL_TRUTH, FreeColumns, find_field
from swarm.errors import ConfigError

Cells = dict[str, Any]
TREE_COLUMNS = ("message_id", "parent_id", "role", "text")
"""A table with these columns has one message of a tree in each row, as that of Open Assistant does."""
_ROLES = ("user", "assistant")
_SCORES = ("score", "overall_score", "rating", "reward", "pm_score", "votes")
_CANDIDATE_TEXTS = ("response", "answer", "completion", "text", "content", "output", "body")
_Winner = Callable[[str], int | None]
"""Maps a cell to the index of the better answer; None for a tie."""
_BY_NAME: _Winner = {"a": 0, "model_a": 0, "response_a": 0, "b": 1, "model_b": 1, "response_b": 1}.get
_BY_INDEX: _Winner = {"0": 0, "1": 1}.get
_BY_SIGN: _Winner = {**dict.fromkeys(("-3", "-2", "-1"), 0), **dict.fromkeys("123", 1)}.get
_CONTESTS: tuple[tuple[str, str, str, _Winner], ...] = (
    ("response_a", "response_b", "winner", _BY_NAME),
    ("conversation_a", "conversation_b", "winner", _BY_NAME),  # Chatbot Arena
    ("response_0", "response_1", "better_response_id", _BY_INDEX),  # PKU-SafeRLHF
    ("response1", "response2", "overall_preference", _BY_SIGN),  # HelpSteer3
    ("human_ref_b", "human_ref_a", "labels", _BY_INDEX),  # SHP
)
"""(the columns of two answers, the column that says which is better, how it says so)"""


class Derived(NamedTuple):
    reads: tuple[str, ...]
    """The columns of the file that it is made of."""
    value: Callable[[Cells, Note], Any]
    """Raises ConfigError for a row that does not have the layout."""


def same_column(name: str) -> Derived:
    return Derived((name,), lambda row, note: row.get(name))


def derive_layout(fields: Sequence[str], format_name: str) -> dict[str, Derived]:
    """The usual columns that these `fields` stand for, by name."""
    return next(filter(None, (layout(fields, format_name) for layout in _LAYOUTS)), {})


def derive_nested(path: str, fields: Sequence[str], *, is_required: bool) -> Derived | None:
    """The value at a path such as "meta.answers.0"; None if it does not begin with one of the `fields`."""
    keys = path.split(".")
    for length in range(len(keys) - 1, 0, -1):
        if column := find_field(".".join(keys[:length]), fields):
            return Derived((column,), partial(_nested_value, column, keys[length:], is_required))
    return None


def _nested_value(column: str, keys: list[str], is_required: bool, row: Cells, note: Note) -> Any:
    value = row.get(column)
    for key in keys:
        value = parse_cell(value)
        try:
            value = value[int(key)] if isinstance(value, list) else value[find_field(key, list(value)) or key]
        except LookupError, TypeError, ValueError:
            path = ".".join([column, *keys])
            if not is_required:
                note(f"rows without {path!r} are read without it")
                return None
            has = f"the keys {', '.join(list(value)[:20])[:300]}" if isinstance(value, dict) else cell_text(value)[:40]
            raise ConfigError(
                f"no field {path!r}",
                why=f"in place of {key!r} there is {has or 'nothing'}",
                do="name a nested column as column.key, and an item of a list as column.0",
            ) from None
    return value


def _verl(fields: Sequence[str], format_name: str) -> dict[str, Derived]:
    truth = derive_nested(VERL_TRUTH, fields, is_required=False) if VERL_TRUTH not in fields else None
    return {VERL_TRUTH: truth} if truth and format_name == "prompts" else {}


def _reply_tree(fields: Sequence[str], format_name: str) -> dict[str, Derived]:
    keys = {*fields}
    if {"message_tree_id", "prompt"} <= keys:
        return {"messages": Derived(("prompt",), lambda row, note: _best_branch(parse_cell(row.get("prompt")), note))}
    if {"role", "text", "replies"} <= keys or {*TREE_COLUMNS} <= keys:
        reads = tuple(name for name in (*TREE_COLUMNS, "replies", "rank", "deleted") if name in keys)
        return {"messages": Derived(reads, _best_branch)}
    return {}


def _best_branch(node: Any, note: Note) -> list[Cells]:
    """From the root down, the reply with the best rank, or else one that has replies itself."""
    messages = []
    try:
        while node is not None:
            messages.append({"role": node["role"], "content": node.get("text")})
            replies = parse_cell(node.get("replies")) or []
            replies = [reply for reply in replies if cell_text(reply.get("deleted")).lower() != "true"]
            if len(replies) > 1:
                note("of several replies to a message, only the one with the best rank is learnt")
            replies.sort(key=lambda reply: (_number(reply.get("rank"), math.inf), not reply.get("replies")))
            node = replies[0] if replies else None
    except (LookupError, TypeError, AttributeError) as error:
        do = "give each message a role, a text and a list of replies"
        raise ConfigError("this is not a tree of replies", why=repr(error)[:100], do=do) from None
    return messages


def join_trees(messages: Iterable[Cells]) -> Iterator[Cells]:
    """The roots of a table with `TREE_COLUMNS`, each with its `replies`."""
    nodes = {cell_text(row.get("message_id")): {**row, "replies": []} for row in messages}
    roots: list[Cells] = []
    for node in nodes.values():
        parent = nodes.get(cell_text(node.get("parent_id")))
        (roots if parent is None else parent["replies"]).append(node)
    yield from roots


def _questions_on_a_story(fields: Sequence[str], format_name: str) -> dict[str, Derived]:
    """CoQA: a conversation about a text."""

    def texts(value: Any) -> list[Any]:
        value = parse_cell(value)
        items = value.get("input_text") if isinstance(value, dict) else value
        items = items if isinstance(items, list) else [items]
        return [item.get("input_text") if isinstance(item, dict) else item for item in items]

    def messages(row: Cells, note: Note) -> list[Cells]:
        questions = texts(row.get("questions"))
        answers = texts(row.get("answers"))
        if not questions or len(questions) != len(answers):
            raise ConfigError(f"it has {len(questions)} questions and {len(answers)} answers", do="correct the row")
        questions[0] = f"{cell_text(row.get('story'))}\n\n{cell_text(questions[0])}"
        turns = zip(questions, answers, strict=True)
        return [{"role": role, "content": text} for turn in turns for role, text in zip(_ROLES, turn, strict=True)]

    reads = ("story", "questions", "answers")
    return {"messages": Derived(reads, messages)} if {*reads} <= {*fields} else {}


def _contest(fields: Sequence[str], format_name: str) -> dict[str, Derived]:
    """Two answers, and a column that says which is better."""
    if FreeColumns(fields, {}).take(*CHOSEN):
        return {}
    if {"response_j", "response_k"} <= {*fields}:  # stack-exchange-paired
        return {"chosen": same_column("response_j"), "rejected": same_column("response_k")}
    for *names, winner in _CONTESTS:
        if all(reads := tuple(find_field(str(name), fields) for name in names)):
            derived = {
                name: Derived(reads, partial(_contestant, reads, winner, place))
                for place, name in enumerate(("chosen", "rejected"))
            }
            question = "" if find_field("prompt", fields) else FreeColumns(fields, {}).take("history", "context")
            return derived | ({"prompt": same_column(question)} if question else {})
    return {}


def _contestant(reads: tuple[str, ...], winner: _Winner, place: int, row: Cells, note: Note) -> Any:
    index = winner(cell_text(row.get(reads[2])).strip().lower().removesuffix(".0"))
    if index is None and place == 0:
        note(f"rows whose {reads[2]!r} prefers neither answer are left out")
    return None if index is None else row.get(reads[index ^ place])


def _ranked_answers(fields: Sequence[str], format_name: str) -> dict[str, Derived]:
    """A list of answers with scores or ranks gives a pair of the best and the worst."""
    free = FreeColumns(fields, {})
    name = "" if format_name != "pairs" or free.take(*CHOSEN) else free.take("completions", "answers", "responses")

    def answer(index: int, row: Cells, note: Note) -> Any:
        ranked = rank_answers(row.get(name))
        if ranked is None:
            raise ConfigError(f"{name!r} is not a list of scored answers", do="use the columns chosen and rejected")
        if len(ranked) > 2 and index == 0:
            note(f"of the answers in {name!r}, only the best and the worst are learnt")
        return ranked[0 if ranked[0][0] == ranked[-1][0] else index][1]

    pair = {"chosen": Derived((name,), partial(answer, 0)), "rejected": Derived((name,), partial(answer, -1))}
    return pair if name else {}


def rank_answers(value: object) -> list[tuple[float, Any]] | None:
    """(score, answer) of each item of a list such as [{"response": .., "score": 3}], the best first. None for any other
    value. A `rank` counts as its negative."""
    items = parse_cell(value)
    ranked = []
    for item in items if isinstance(items, list) else ():
        keys = {normalize_key(key): cell for key, cell in item.items()} if isinstance(item, dict) else {}
        scores = [_number(keys.get(key), math.nan) for key in _SCORES] + [-_number(keys.get("rank"), math.nan)]
        score = next((score for score in scores if not math.isnan(score)), None)
        text = next((keys[key] for key in _CANDIDATE_TEXTS if key in keys), None)
        if score is None or text is None:
            return None
        ranked.append((score, text))
    return sorted(ranked, key=lambda answer: -answer[0]) or None


def _number(value: Any, default: float) -> float:
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        return default if math.isnan(float(value)) else float(value)
    return default


_LAYOUTS = (_verl, _reply_tree, _questions_on_a_story, _contest, _ranked_answers)

"""Rows of preference pairs and of prompts for sampling, as JSON.

Both extend the form of chat_rows.py, so whatever reads chats reads the chosen or the given answer:

    pair     {"messages": [..], "rejected": {"messages": [..]}}
    prompt   {"messages": [..], "answer": "..", "asked": the prompt as in the row, "row": all columns}

The last message of a prompt is its answer, which may be empty.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from swarm.data.text.cell_values import Note, cell_text, parse_cell
from swarm.data.text.chat_columns import QUESTIONS, ChatColumns, find_chat_columns, find_field
from swarm.data.text.chat_rows import NO_ANSWER, to_chat
from swarm.data.text.messages import is_message, read_transcript
from swarm.errors import ConfigError

REJECTED = ("rejected", "non_preferred_output", "rejected_response")
_NO_COLUMN = "\0"


def find_rejected_column(fields: Sequence[str]) -> str:
    return next(filter(None, (find_field(name, fields) for name in REJECTED)), "")


def find_prompt_columns(fields: Sequence[str], *, text_field: str, prompt_field: str | None) -> ChatColumns | None:
    """As `find_chat_columns`, but rows need no answer."""
    found = find_chat_columns(fields, text_field=text_field, prompt_field=prompt_field)
    if found is not None or text_field != "text":
        return found and replace(found, verdict="")
    if prompt_field is None and not any(find_field(name, fields) for name in QUESTIONS):
        return None
    found = find_chat_columns([*fields, _NO_COLUMN], text_field=_NO_COLUMN, prompt_field=prompt_field)
    return found and replace(found, answer="", verdict="")


def to_pair(columns: ChatColumns, rejected: str, row: dict[str, Any], where: str, note: Note) -> dict[str, Any] | None:
    """`columns.answer` and `rejected` hold the two answers. None if the row has no preference. Raises ConfigError."""
    texts = [row.get(columns.answer), row.get(rejected)]
    if texts[0] == texts[1]:
        note("pairs whose two answers are equal are left out")
        return None
    if continued := _as_continuations(columns, row, texts):
        return {**continued[0], "rejected": continued[1]}
    chats = [to_chat(replace(columns, answer=name), row, where, note) for name in (columns.answer, rejected)]
    if not all(chats):
        return None
    if chats[0] == chats[1]:
        note("pairs whose two answers are equal are left out")
        return None
    return {**json.loads(chats[0]), "rejected": json.loads(chats[1])}


def _as_continuations(columns: ChatColumns, row: dict[str, Any], texts: list[Any]) -> list[dict[str, str]] | None:
    """TRL's pairs for models without a chat template: a text that both answers continue, in a column or in both."""
    prompt = row.get(columns.prompt, "")
    if {*columns.names()} - {columns.prompt, columns.answer} or not all(map(_is_plain_text, [prompt, *texts])):
        return None
    if not columns.prompt and not read_transcript(texts[0]):
        prompt = re.sub(r"\s*\S*\Z", "", os.path.commonprefix(texts))  # noqa: RUF071 - characters
        texts = [text[len(prompt) :] for text in texts]
    if not prompt or not all(text[:1].isspace() for text in texts):
        return None
    return [{"prompt": prompt, "completion": text} for text in texts]


def _is_plain_text(value: object) -> bool:
    return isinstance(parse_cell(value), str)


def to_prompt(columns: ChatColumns, row: dict[str, Any], where: str, note: Note) -> dict[str, Any] | None:
    """None if the row has no prompt. Raises ConfigError."""
    def note_others(remark: str) -> None:
        if remark != NO_ANSWER:
            note(remark)

    answer = row.get(columns.answer)
    if isinstance(answer, (list, dict)) and not any(map(is_message, answer if isinstance(answer, list) else [answer])):
        cells = {**row, columns.answer: cell_text(answer)}  # a JSON value, not a choice of answers
    else:
        cells = row
    has_answer = bool(text := to_chat(columns, cells, where, note_others))
    if not has_answer:
        name = columns.answer or _NO_COLUMN
        text = to_chat(replace(columns, answer=name), {**row, name: "?"}, where, note_others)
    if not text:
        note("rows without a prompt are left out")
        return None
    chat = json.loads(text)
    if "completion" in chat:
        chat["completion"] = answer = chat["completion"] if has_answer else ""
        asked = chat["prompt"]
    elif chat["messages"][-1]["role"] != "assistant":
        raise ConfigError(f"{where}: the chat continues after its last answer", do="end it with the question")
    else:
        chat["messages"][-1]["content"] = answer = chat["messages"][-1]["content"] if has_answer else ""
        asked = [{key: value for key, value in one.items() if key != "weight"} for one in chat["messages"][:-1]]
        if columns.prompt and _is_plain_text(row.get(columns.prompt)):
            asked = asked[-1]["content"]
    return {**chat, "answer": answer, "asked": asked, "row": row}


def prompt_text(record: dict[str, Any]) -> str:
    """What identifies the prompt of a pair."""
    if "completion" in record:
        return json.dumps(record["prompt"])
    return json.dumps([message["content"] for message in record["messages"][:-1]], default=str)

"""Rows of preference pairs and of prompts for sampling, as JSON.

Both extend the form of chat_rows.py, so whatever reads chats reads the chosen or the given answer:

    pair     {"messages": [..], "rejected": {"messages": [..]}}
    prompt   {"messages": [..], "answer": "..", "asked": the prompt as in the row, "row": all columns}

The last message of a prompt is its answer, which may be empty.
"""

import json
import os
import re
from dataclasses import replace
from typing import Any

from swarm.data.text.cell_values import Note, cell_text, parse_cell
from swarm.data.text.chat_columns import ChatColumns
from swarm.data.text.chat_rows import NO_ANSWER, reference_answers, to_chat
from swarm.data.text.messages import is_message, read_transcript
from swarm.errors import ConfigError

_NO_COLUMN = "\0"


def to_pair(columns: ChatColumns, row: dict[str, Any], where: str, note: Note) -> dict[str, Any] | None:
    """Read a preference pair from a row. None if the row has no preference. Raises ConfigError."""
    names = columns.answer, columns.rejected
    texts = [row.get(name) for name in names]
    if texts == [None, None]:
        note(NO_ANSWER)
        return None
    if texts[0] == texts[1]:
        note("pairs whose two answers are equal are left out")
        return None
    if continued := _as_continuations(columns, row, texts):
        return {**continued[0], "rejected": continued[1]}
    chats = [to_chat(replace(columns, answer=name), row, where, note) for name in names]
    if not all(chats):
        return None
    if chats[0] == chats[1]:
        note("pairs whose two answers are equal are left out")
        return None
    return {**json.loads(chats[0]), "rejected": json.loads(chats[1])}


def _as_continuations(columns: ChatColumns, row: dict[str, Any], texts: list[Any]) -> list[dict[str, str]] | None:
    """TRL's pairs for models without a chat template: a text that both answers continue, in a column or in both."""
    prompt = row.get(columns.prompt, "")
    has_more = columns.default_system or {*columns.names()} - {columns.prompt, columns.answer}
    if has_more or not all(map(_is_plain_text, [prompt, *texts])):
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
    """The record without `row`; None if the row has no prompt. Raises ConfigError."""

    def note_others(remark: str) -> None:
        if remark != NO_ANSWER:
            note(remark)

    answer = row.get(columns.answer)
    if (answers := reference_answers(columns.answer, answer)) is not None:
        answer = answers if len(answers) > 1 else "".join(answers)
        row = {**row, columns.answer: answer}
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
    return {**chat, "answer": answer, "asked": asked}


def prompt_text(record: dict[str, Any]) -> str:
    """What identifies the prompt of a pair."""
    if "completion" in record:
        return json.dumps(record["prompt"])
    return json.dumps([message["content"] for message in record["messages"][:-1]], default=str)

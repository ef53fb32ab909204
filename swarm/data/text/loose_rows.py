"""Rewrites loosely structured cells into the usual form: a text as a list of lines, and turns without roles."""

from typing import Any

from swarm.data.text.cell_values import Note, normalize_key, parse_cell
from swarm.data.text.messages import CONTENT_KEYS, ROLE_KEYS, Message, is_plain
from swarm.data.text.row_formats import Columns

_OTHER_CONTENT_KEYS = ("message", "utterance")
_PARTS_OF_TURN = {
    "system": ("system",),
    "user": ("human", "user", "question", "instruction", "input", "prompt", "query", "q"),
    "assistant": ("assistant", "gpt", "bot", "ai", "model", "answer", "output", "response", "a"),
}


def with_usual_cells(columns: Columns, row: dict[str, Any], note: Note) -> dict[str, Any]:
    if columns.chat is None:
        lines = row.get(columns.text)
        if not columns.prompt and isinstance(lines, list) and all(isinstance(line, str) for line in lines):
            return {**row, columns.text: "\n".join(lines)}
    elif isinstance(items := parse_cell(row.get(columns.chat.messages)), list):
        return {**row, columns.chat.messages: _with_roles(items, note)}
    return row


def _with_roles(items: list[Any], note: Note) -> list[Any]:
    """Items that cannot be understood stay as they are, for `read_messages` to report."""
    if all(map(is_plain, items)):
        return items
    parsed = [_with_content(parse_cell(item)) for item in items]
    if any(isinstance(item, dict) and item.keys() & {*ROLE_KEYS, "type"} for item in parsed):
        return parsed
    turns = [_messages_of_turn(item, note) for item in parsed]
    if all(turns) and any(message["role"] == "user" for turn in turns for message in turn):
        return [message for turn in turns for message in turn]
    said = [{"content": item} if isinstance(item, str) else item for item in parsed]
    if said and all(isinstance(item, dict) and item.keys() & CONTENT_KEYS for item in said):
        note("messages without a role are read as a user and an assistant in turn")
        return [{**item, "role": "assistant" if index % 2 else "user"} for index, item in enumerate(said)]
    return items


def _with_content(item: Any) -> Any:
    if not isinstance(item, dict):
        return item
    keys = {normalize_key(key): value for key, value in item.items()}
    for key in _OTHER_CONTENT_KEYS:
        if key in keys and keys.keys().isdisjoint(CONTENT_KEYS):
            keys["content"] = keys.pop(key)
    return keys


def _messages_of_turn(item: Any, note: Note) -> list[Message]:
    """Return the messages of [question, answer], or of an object whose keys are the roles."""
    if isinstance(item, list) and len(item) == 2:
        item = {"user": item[0], "assistant": item[1]}
    if not isinstance(item, dict):
        return []
    rest = dict(item)
    messages = []
    for role, keys in _PARTS_OF_TURN.items():
        if key := next((key for key in keys if key in rest), None):
            messages.append({"role": role, "content": rest.pop(key)})
    if not messages or rest.keys() & CONTENT_KEYS:  # then `user` is the name of its author
        return []
    for key in rest:
        note(f"the key {key[:40]!r} of turns is ignored")
    return [message for message in messages if message["content"] or message["role"] != "system"]

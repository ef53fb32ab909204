"""Tells JSON that is data, such as extracted entities, from messages and their parts. Data is learned as it is written,
so a value is unpacked only if nothing in it is lost by that."""

from typing import Any

from swarm.data.text.cell_values import cell_text, normalize_key, parse_cell, parse_verdict
from swarm.data.text.messages import (
    CALL_PARTS,
    CONTENT_KEYS,
    MARK_KEYS,
    REASONING_KEYS,
    ROLE_KEYS,
    TEXT_PARTS,
    by_key,
    is_media_part,
    is_message,
    part_kind,
    role_of,
)

_CONVENTIONS = (
    ("role", ("content", "parts", "tool_calls", "function_call", "refusal")),
    ("from", ("value",)),
)
"""The key of a message's role, and the keys of which it has one beside that."""
_TYPES_OF_MESSAGES = {"human": "content", "ai": "content", "function_call": "arguments"}
"""LangChain and OpenAI's responses have a type in place of a role."""
_OF_ANY_ITEM = {"type", "id", "status", "cache_control", *MARK_KEYS}
_OF_MESSAGES = {
    *ROLE_KEYS, *CONTENT_KEYS, *REASONING_KEYS, *_OF_ANY_ITEM,
    "name", "tool_calls", "function_call", "arguments", "call_id", "tool_call_id",
}  # fmt: skip
_OF_TEXT_PARTS = {
    *_OF_ANY_ITEM, "text", "value", "content", "refusal", "thought", "thoughtsignature", "annotations", "citations",
    "logprobs",
}  # fmt: skip
_OTHER_PARTS = {
    *CALL_PARTS, "reasoning", "thinking", "reasoningcontent", "toolresult", "tool_result", "functionresponse",
}  # fmt: skip


def is_chat_prompt(value: object) -> bool:
    """Whether the cell of a prompt consists of messages."""
    items = _items(value)
    are_turns = all(is_message(item) and not by_key(item).keys().isdisjoint(ROLE_KEYS) for item in items)
    return any(map(_follows_convention, items)) or (bool(items) and are_turns)


def is_chat_answer(value: object, *, is_of_pair: bool) -> bool:
    """Whether the cell of an answer consists of messages. Those of a pair, and those that a file stores as a structure,
    may have further keys, which a chat template can use. In any other text, such keys are a part of the answer."""
    items = _items(value)
    whole = parse_cell(value)
    if isinstance(whole, dict) and "messages" in whole and _has_other_keys(whole, {"messages", "tools"}):
        return False
    if not any(_follows_convention(item) and _is_answer(item) for item in items):
        return is_of_pair and any(map(_follows_convention, items))
    if is_of_pair or not isinstance(value, str):
        return True
    return all(is_message(item) and not _has_other_keys(item, _OF_MESSAGES) for item in items)


def with_data_as_text(item: Any) -> Any:
    """The message, with JSON text in place of a content that is a list of data instead of parts."""
    if not isinstance(item, dict) or not isinstance(content := item.get("content"), list):
        return item
    is_data = any(map(_is_annotated_text, content)) or not any(map(_is_part, content))
    if is_data and content and not any(map(is_media_part, content)):
        return {**item, "content": cell_text(content)}
    return item


def is_data_list(value: object) -> bool:
    """Whether the list in the cell of an answer is neither a choice of answers nor the parts of one."""
    return isinstance(value, list) and all(isinstance(item, dict) and "type" not in item for item in value)


def _items(value: object) -> list[Any]:
    parsed = parse_cell(value)
    items = parsed.get("messages", [parsed]) if isinstance(parsed, dict) else parsed
    return items if isinstance(items, list) else []


def _follows_convention(item: Any) -> bool:
    if not is_message(item):
        return False
    keys = by_key(item)
    if keys.keys().isdisjoint(ROLE_KEYS):
        return _TYPES_OF_MESSAGES.get(normalize_key(keys["type"])) in keys
    return any(role in keys and not keys.keys().isdisjoint(contents) for role, contents in _CONVENTIONS)


def _is_answer(message: dict[str, Any]) -> bool:
    return role_of(message) in ("assistant", "function_call")


def _has_other_keys(item: dict[str, Any], known: set[str]) -> bool:
    """A label that is no verdict is a class."""
    keys = {key: value for key, value in by_key(item).items() if value not in ([], {})}
    return bool(keys.keys() - known) or ("label" in keys and parse_verdict(keys["label"]) is None)


def _is_part(item: Any) -> bool:
    return isinstance(item, dict) and part_kind(by_key(item)) in (*TEXT_PARTS, *_OTHER_PARTS)


def _is_annotated_text(item: Any) -> bool:
    return isinstance(item, dict) and part_kind(by_key(item)) in TEXT_PARTS and _has_other_keys(item, _OF_TEXT_PARTS)

"""Chats, instructions and prompts with completions: rows of any convention, in one form.

    {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}], "tools": [..]}
    {"prompt": "The sky is", "completion": " blue."}                two texts that no chat template changes
    {"prompt": "Q1 A1 Q2", "completion": " A2", "learnt": [[2, 5]]}    the same with characters of the prompt to learn

text/chat_columns.py finds the columns, and text/messages.py reads the messages in them.
"""

import json
import re
from collections.abc import Iterable
from itertools import groupby
from operator import itemgetter
from typing import Any, NamedTuple

from swarm.data.text.cell_values import (
    MAX_ROW_DEPTH,
    Note,
    cell_text,
    ignore_note,
    is_too_deep,
    normalize_key,
    parse_cell,
    parse_verdict,
)
from swarm.data.text.chat_columns import CHOSEN, CLAUDE_MESSAGES, ChatColumns
from swarm.data.text.json_values import is_chat_answer, is_chat_prompt, is_data_list, with_data_as_text
from swarm.data.text.layouts import rank_answers
from swarm.data.text.messages import (
    REASONING,
    SYSTEM_ROLES,
    Message,
    is_media_part,
    is_message,
    read_messages,
    read_segments,
    read_tools,
    read_transcript,
)
from swarm.errors import ConfigError
from swarm.host.system import shell_word

MAX_MESSAGES = 10_000
MIN_REPEATED_CHARS = 8
"""A shorter context may occur in the question by chance."""
NO_ANSWER = "rows without a question or an answer are left out"
_SEVERAL_ANSWERS = ("answers", "completions", "responses")
_NOT_TEXT = "pictures, files, reasoning summaries and tool use of exported conversations are left out"


def to_chat(columns: ChatColumns, row: dict[str, Any], where: str, note: Note = ignore_note) -> str:
    """The row's chat as JSON; empty if it has nothing to learn. Raises ConfigError for a row that cannot be read."""
    try:
        if is_too_deep([row.get(name) for name in columns.names()]):
            raise ConfigError(f"it is nested more than {MAX_ROW_DEPTH} levels deep", do="leave the row out")
        chat = _read_chat(columns, {name: row.get(name) for name in columns.names()}, note)
        if chat and columns.not_asked:
            _note_not_asked(chat, {name: row.get(name) for name in columns.not_asked}, note)
    except ConfigError as error:
        raise ConfigError(f"{where}: {error.what}", why=error.why, do=error.do) from None
    return as_json(chat)


def as_json(record: dict[str, Any] | None) -> str:
    """The text of a sample; empty without a record."""
    text = json.dumps(record, ensure_ascii=False, default=str) if record else ""
    return text if text.isascii() else text.encode("utf-8", "replace").decode()  # a cut emoji leaves a lone surrogate


def is_learned(message: Message) -> bool:
    """Whether the assistant says something here that is to be learned. A row can exclude a message by `weight: 0`."""
    says = message["content"] or message.get("tool_calls")
    return message["role"] == "assistant" and bool(says) and message.get("weight") != 0


def reference_answers(column: str, value: object) -> list[str] | None:
    """The right answers in a cell of a question-answering set, such as SQuAD or TriviaQA. None for any other cell."""
    value = parse_cell(value)
    spans = value if isinstance(value, list) else [value]
    if not all(isinstance(span, dict) for span in spans) or not (spans or normalize_key(column) == "answers"):
        return None
    texts = []
    for span in spans:
        if "aliases" in span and "value" in span:
            texts += [span["value"], *(span["aliases"] if isinstance(span["aliases"], list) else ())]
        elif "text" in span and ("answer_start" in span or normalize_key(column) == "answers"):
            texts += span["text"] if isinstance(span["text"], list) else [span["text"]]
        else:
            return None
    return list(dict.fromkeys(map(cell_text, texts)))


def _note_not_asked(chat: dict[str, Any], cells: dict[str, Any], note: Note) -> None:
    asked = chat["prompt"] if "completion" in chat else _text_of(chat["messages"])
    for name, value in cells.items():
        if _lines(value).strip() not in asked:
            option = f"--column context={shell_word(name)}"
            note(f"the column {name!r} is not part of the prompt: to append it, use {option}")


def _read_chat(columns: ChatColumns, row: dict[str, Any], note: Note) -> dict[str, Any] | None:
    if cell_text(row.get(columns.verdict)):
        verdict = parse_verdict(row[columns.verdict])
        if verdict is False:
            note(f"answers that {columns.verdict!r} marks as bad are left out")
            return None
        if verdict is None:
            note(f"the column {columns.verdict!r} is ignored")
    if not (columns.prompt or columns.messages) and (segments := read_segments(row.get(columns.answer))):
        return _join_segments(segments, note)
    row = {**row, columns.answer: _best_answer(columns.answer, row.get(columns.answer), note)}
    asked, answer = _prompt_and_answer(columns, row, note)
    if columns.is_completion and asked is None and answer is None:
        prompt = _lines(row[columns.prompt])
        completion = _answer_text(columns, row[columns.answer], note)
        if completion:
            return {"prompt": prompt, "completion": completion}
    messages = _all_messages(columns, row, asked, answer, note)
    if len(messages) > MAX_MESSAGES:
        why = f"it has {len(messages):,}"
        raise ConfigError(f"a chat can have at most {MAX_MESSAGES:,} messages", why=why, do="split it into several")
    has_question = any(message["content"] for message in messages if message["role"] != "assistant")
    if not has_question or not any(map(is_learned, messages[1:])):
        note(NO_ANSWER)
        return None
    request = parse_cell(row.get(columns.prompt)) if asked else None  # OpenAI's preference pairs have tools there
    tools = read_tools(request.get("tools") if isinstance(request, dict) else row.get(columns.tools))
    return {"messages": messages, "tools": tools} if tools else {"messages": messages}


def _prompt_and_answer(
    columns: ChatColumns, row: dict[str, Any], note: Note
) -> tuple[list[Message] | None, list[Message] | None]:
    """The messages of each; None for plain content or data."""
    prompt = row.get(columns.prompt)
    reply = row.get(columns.answer)
    if "data_values" in columns.ignored_marks:
        return _as_messages(columns, prompt, note), _as_messages(columns, reply, note)
    is_of_pair = bool(columns.rejected) or normalize_key(columns.answer) in CHOSEN
    asked = _as_messages(columns, prompt, note) if is_chat_prompt(prompt) else None
    if not is_chat_answer(reply, is_of_pair=is_of_pair):
        return asked, None
    answer = _as_messages(columns, reply, note) or []
    # A whole chat replaces the prompt. If it does not repeat that, the prompt has asked for a dialog.
    question = asked[-1]["content"] if asked else _lines(prompt)
    is_dialog = len(answer) > 1 and answer[0]["role"] != "assistant" and question.strip() not in _text_of(answer)
    return asked, None if is_dialog and not is_of_pair else answer


def _join_segments(segments: list[tuple[str, bool]], note: Note) -> dict[str, Any] | None:
    """The last learned passage is the completion, and all before it the prompt."""
    text, spans = "", []
    for is_marked, run in groupby(filter(itemgetter(0), segments), key=itemgetter(1)):
        start = len(text)
        text = text + "".join(part for part, _ in run)
        if is_marked:
            spans.append((start, len(text)))
    if not spans:
        note("rows without a segment to learn are left out")
        return None
    *earlier, (start, end) = spans
    return {"prompt": text[:start], "completion": text[start:end]} | ({"learnt": earlier} if earlier else {})


def _all_messages(
    columns: ChatColumns, row: dict[str, Any], asked: list[Message] | None, answer: list[Message] | None, note: Note
) -> list[Message]:
    if columns.messages:
        asked = _conversation(columns, row, note)
    if answer is None:
        text = _answer_text(columns, row.get(columns.answer), note)
        answer = _said("assistant", text) if columns.prompt or columns.messages else _transcript(columns.answer, text)
    if answer and (reasoning := _lines(row.get(columns.reasoning))):
        answer[-1].setdefault(REASONING, reasoning)
    context = _context(columns, row, _lines(row.get(columns.prompt)) if asked is None else _text_of(asked))
    if asked is None:
        asked = _said("user", "\n".join(filter(None, [_lines(row.get(columns.prompt)), context])))
    elif asked and context:
        asked[-1]["content"] += f"\n{context}"
    is_complete = bool(columns.messages and asked) and asked[-1]["role"] == "assistant"
    if is_complete and columns.replaces_answer and answer:
        asked = asked[:-1]
        is_complete = False
    if len(answer) > 1 and answer[0]["role"] != "assistant":  # the whole chat, which usually repeats the prompt
        if not {message["content"] for message in asked} <= {message["content"] for message in answer}:
            note(f"the column {columns.prompt or columns.messages!r} is ignored: {columns.answer!r} is a whole chat")
        messages = answer
    elif is_complete or not columns.answer:
        if answer and answer[-1]["content"] != asked[-1]["content"]:
            note(f"the column {columns.answer!r} is ignored: {columns.messages!r} already ends with an answer")
        messages = asked
    else:
        messages = [{**message, "weight": 0} for message in asked] + answer
    own_system = [message for message in messages[:1] if message["role"] == "system"]
    system = _said("system", _system_text(row.get(columns.system)))
    if system and own_system and own_system[0]["content"] != system[0]["content"]:
        note(f"the column {columns.system!r} is ignored in chats that have their own system message")
    turns = _history(columns, row.get(columns.history), note) + messages[len(own_system) :]
    has_rules = bool(turns) and turns[0]["role"] in SYSTEM_ROLES
    return (own_system or system or _said("system", "" if has_rules else columns.default_system)) + turns


def _system_text(value: object) -> str:
    """Gemini has a message there."""
    if isinstance(value, dict) and "parts" in value:
        return _text_of(read_messages([{**value, "role": "system"}], ignore_note))
    return _lines(value)


def _text_of(messages: list[Message]) -> str:
    return "\n".join(message["content"] for message in messages)


def _best_answer(column: str, value: object, note: Note) -> object:
    """The cell, or the answers in it if it has a structure of scored or reference answers."""
    if normalize_key(column) in _SEVERAL_ANSWERS and (ranked := rank_answers(value)):
        if len(ranked) > 1:
            note(f"of several answers in {column!r}, only the best is learnt")
        return ranked[0][1]
    answers = reference_answers(column, value)
    return value if answers is None else answers or ""


def _conversation(columns: ChatColumns, row: dict[str, Any], note: Note) -> list[Message]:
    value = parse_cell(row[columns.messages])
    ends_at_picture = "media" not in columns.ignored_marks
    if columns.leaf:
        return _join_turns(_chatgpt_turns(value, row[columns.leaf], note), ends_at_picture, note)
    if normalize_key(columns.messages) == CLAUDE_MESSAGES and not _has_roles(value):
        return _join_turns(_claude_turns(value, note), ends_at_picture, note)
    if isinstance(value, list):
        return _read_messages(columns, [parse_cell(item) for item in value], note)
    return _as_messages(columns, value, note) or _transcript(columns.messages, cell_text(value))


def _has_roles(value: object) -> bool:
    return isinstance(value, list) and any(isinstance(item, dict) and "role" in item for item in value)


def _transcript(column: str, text: str) -> list[Message]:
    messages = read_transcript(text)
    if text and not messages:
        raise ConfigError(
            f"{column!r} holds text and no list of messages",
            why=f"it begins {text[:40]!r}",
            do="write the messages as JSON, or name the column of the question with --prompt-field (prompt_field)",
        )
    return messages


def _as_messages(columns: ChatColumns, value: object, note: Note) -> list[Message] | None:
    """The messages that a prompt or an answer consists of; None if it is plain content."""
    parsed = parse_cell(value)
    if isinstance(parsed, dict):
        parsed = parsed.get("messages", [parsed])
    return _read_messages(columns, parsed, note) if isinstance(parsed, list) and any(map(is_message, parsed)) else None


def _read_messages(columns: ChatColumns, items: list[Any], note: Note) -> list[Message]:
    return read_messages(items if "data_values" in columns.ignored_marks else [*map(with_data_as_text, items)], note)


def _history(columns: ChatColumns, value: object, note: Note) -> list[Message]:
    """Earlier turns: messages, or pairs of question and answer."""
    items = parse_cell(value) if cell_text(value).strip() else []
    if not isinstance(items, list):
        raise ConfigError("the history is not a list", do="write it as [[question, answer], ...], or rename the column")
    turns = []
    for item in items:
        if isinstance(item, list) and len(item) == 2:
            turns += [{"role": "user", "content": item[0]}, {"role": "assistant", "content": item[1]}]
        else:
            turns.append(item)
    return _read_messages(columns, turns, note)


def _context(columns: ChatColumns, row: dict[str, Any], asked: str) -> str:
    """What is appended to the question. `Dataset.map` leaves the columns from which a `prompt` was made beside it."""
    parts = [_lines(row[name]) for name in columns.contexts]
    if normalize_key(columns.prompt) == "prompt":
        parts = [part for part in parts if len(part) < MIN_REPEATED_CHARS or part.strip() not in asked]
    if columns.choices:
        parts.append(_choices(parse_cell(row[columns.choices]), row.get(columns.answer)))
    return "\n".join(filter(None, parts))


def _choices(choices: object, answer: object) -> str:
    """One choice per line, with the labels by which the answer refers to them."""
    if isinstance(choices, dict):
        labels = choices.get("label")
        texts = choices.get("text")
        pairs = zip(labels, texts, strict=False) if isinstance(labels, list) and isinstance(texts, list) else None
        return "\n".join(f"{label}. {cell_text(text)}" for label, text in pairs or choices.items())
    if not isinstance(choices, list) or not choices:
        return _lines(choices)
    texts, said = [cell_text(choice) for choice in choices], cell_text(answer)
    if said.isdigit() and (isinstance(answer, int) or said not in texts):
        return "\n".join(f"{number}. {text}" for number, text in enumerate(texts))
    if re.fullmatch("[A-Z]", said) and said not in texts and not re.match(r"\(?A[).:]", texts[0]) and len(texts) <= 26:
        return "\n".join(f"{chr(ord('A') + number)}. {text}" for number, text in enumerate(texts))
    return "\n".join(texts)


def _answer_text(columns: ChatColumns, value: object, note: Note) -> str:
    column = columns.answer
    is_missing = not value and (columns.rejected or normalize_key(column) in (*_SEVERAL_ANSWERS, "completion", *CHOSEN))
    if is_data_list(value) and not is_missing and "data_values" not in columns.ignored_marks:
        return cell_text(value)
    if normalize_key(column) == "completions":  # the steps of one answer
        return _lines(parse_cell(value))
    if normalize_key(column) == "answers" and isinstance(spans := parse_cell(value), dict):  # as in SQuAD
        value = spans.get("text", value)
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        return _lines(value)
    if len(set(value)) > 1:
        note(f"of several answers in {column!r}, only the first is learnt")
    return str(value[0]) if value else ""


def _lines(value: object) -> str:
    """The text of a cell. A list of texts has one per line, and parts of one message are joined."""
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        return "\n".join(value)
    if isinstance(value, list) and all(_is_text_part(item) for item in value):
        return "".join(item["text"] for item in value)
    return cell_text(value)


def _is_text_part(item: object) -> bool:
    return (
        isinstance(item, dict)
        and isinstance(item.get("text"), str)
        and item in ({"text": item["text"]}, {"type": "text", "text": item["text"]})
    )


def _said(role: str, text: str) -> list[Message]:
    return [{"role": role, "content": text}] if text else []


class _ExportedMessage(NamedTuple):
    """A message of an exported conversation."""

    role: str
    text: str
    has_picture: bool


def _chatgpt_turns(nodes: Any, leaf: Any, note: Note) -> Iterable[_ExportedMessage]:
    """The branch that ends at `leaf`. The others are answers that were regenerated, or questions that were edited."""
    said, seen = [], set()
    try:
        while leaf is not None and leaf not in seen:
            seen.add(leaf)
            message = nodes[leaf].get("message")
            leaf = nodes[leaf].get("parent")
            if not message or (message.get("metadata") or {}).get("is_visually_hidden_from_conversation"):
                continue
            role = message["author"]["role"]
            parts = message["content"].get("parts") or [None]
            is_shown = role in ("user", "assistant", "system") and message.get("recipient", "all") == "all"
            texts = [part for part in parts if isinstance(part, str) and is_shown]
            if len(texts) < len(parts):
                note(_NOT_TEXT)
            has_picture = any(isinstance(part, dict) and "image" in part.get("content_type", "") for part in parts)
            said.append(_ExportedMessage(role, "\n".join(texts), has_picture))
    except (LookupError, TypeError, AttributeError) as error:
        raise _damaged("ChatGPT", error) from None
    return reversed(said)


def _claude_turns(items: Any, note: Note) -> Iterable[_ExportedMessage]:
    said = []
    try:
        for item in items:
            parts = item.get("content") or [{"type": "text", "text": item["text"]}]
            texts = [cell_text(part["text"]) for part in parts if part["type"] == "text"]
            attached = [cell_text(file.get("extracted_content")) for file in item.get("attachments") or []]
            if len(texts) < len(parts) or item.get("files"):
                note(_NOT_TEXT)
            role = "user" if item["sender"] == "human" else "assistant"
            has_picture = any(map(is_media_part, parts)) or len(item.get("files") or ()) > len(attached)
            said.append(_ExportedMessage(role, "\n\n".join(filter(None, [*attached, *texts])), has_picture))
    except (LookupError, TypeError, AttributeError) as error:
        raise _damaged("Claude", error) from None
    return said


def _join_turns(said: Iterable[_ExportedMessage], ends_at_picture: bool, note: Note) -> list[Message]:
    """A service splits one answer around its use of tools, while many templates require alternating roles."""
    messages: list[Message] = []
    for role, text, has_picture in said:
        if has_picture and role == "user" and ends_at_picture:
            note("an exported conversation is learnt only up to its first picture, since only text is trained")
            break
        if text and messages and messages[-1]["role"] == role:
            messages[-1]["content"] += f"\n\n{text}"
        elif text:
            messages.append({"role": role, "content": text})
    return messages


def _damaged(service: str, error: Exception) -> ConfigError:
    return ConfigError(f"this is not a conversation of a {service} export", why=repr(error)[:100], do="export it again")

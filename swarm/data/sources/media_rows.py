"""Recognizes chats about pictures, sounds or videos that are not in their text. A model that learned the answers alone
would learn to describe what it has not seen."""

import json
import re
from collections.abc import Sequence
from typing import Any

from swarm.data.text.cell_values import normalize_key, parse_cell
from swarm.data.text.chat_columns import QUESTIONS, ChatColumns
from swarm.errors import ConfigError

_NAME = re.compile(
    r"(?:input_|decoded_|query_|question_)?(?:image|img|picture|photo|screenshot|video|audio)s?"
    r"(?:_?(?:\d+|(?:path|url|file|file_?name|name|link)s?|bytes|base64|data))?|file_?name"
)
_FILE = re.compile(
    r"(?i)\.(?:jpe?g|png|gif|webp|bmp|tiff?|heic|avif|mp4|mov|mkv|avi|webm|wav|mp3|flac|ogg|m4a)(?:\?\S*)?$"
    r"|^data:(?:image|audio|video)/|^(?:/9j/|iVBORw0KGgo)"
)
"""The name of a file, or its content in base64."""
_MARK = r"<\|?(?:image|video|audio)(?:[_ ]?\d+|_pad)?\|?>|<img>[^<>]+</img>|<start_of_image>"
_HINT = re.compile(rf'{_MARK}|"(?:{_NAME.pattern})": ')
_PLACEHOLDER = re.compile(rf"\A\s*(?:Picture \d+: )?(?:{_MARK})(?! [a-z])|(?:[?.!:] ?|\n)(?:{_MARK})\s*\Z")
"""A mark before or after a question. Inside a sentence it may be a tag that is asked about."""


def media_columns(chat: ChatColumns | None, fields: Sequence[str]) -> list[str]:
    """The columns that may hold what a question is about. Beside a title or a name, a picture is only metadata."""
    if chat is None or not (chat.messages or normalize_key(chat.prompt) in QUESTIONS):
        return []
    return [name for name in fields if _NAME.fullmatch(normalize_key(name)) and name not in chat.names()]


def refuse_media(row: dict[str, Any], columns: Sequence[str], chat_json: str, where: str) -> None:
    """Raises ConfigError if one of these `columns` of the row, or its chat, refers to a picture, sound or video."""
    found = [f"the column {name!r} names one" for name in columns if _is_media(name, row.get(name))]
    if found or (found := _in_chat(chat_json)):
        raise ConfigError(
            f"{where}: the chat is about a picture, a sound or a video",
            why=f"{found[0]}, but only text is trained",
            do="leave such rows out. If the answers do not depend on it, remove it from the rows",
        )


def _in_chat(chat_json: str) -> list[str]:
    if not _HINT.search(chat_json):  # parsing each chat again would slow down the reading
        return []
    chat = json.loads(chat_json)
    asked = [one for one in chat.get("messages", [{"content": chat.get("prompt")}]) if one.get("role") != "assistant"]
    keys = [key for one in asked for key, value in one.items() if _NAME.fullmatch(key) and _is_media(key, value)]
    marks = [mark[0] for one in asked if (mark := _PLACEHOLDER.search(one["content"]))]
    return [
        *(f"a message has the key {key!r}" for key in keys),
        *(f"it has {mark.strip('?.!: \n')[:40]}" for mark in marks),
    ]


def _is_media(name: str, value: object) -> bool:
    """A column `image` can also name a container, and `video` a title."""
    value = parse_cell(value)
    if isinstance(value, (list, dict)):
        return any(_is_media(name, item) for item in (value.values() if isinstance(value, dict) else value))
    if isinstance(value, str):
        is_link = value.startswith(("http://", "https://")) and not normalize_key(name).startswith("file")
        return is_link or _FILE.search(value.strip()) is not None
    return isinstance(value, bytes)

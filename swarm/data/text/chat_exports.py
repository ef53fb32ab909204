"""Conversations in the data exports of ChatGPT and Claude (conversations.json), as the user saw them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from swarm.data.text.cell_values import Note, cell_text
from swarm.data.text.messages import Message
from swarm.errors import ConfigError

_NOT_TEXT = "pictures, files, reasoning summaries and tool use of exported conversations are left out"


def read_chatgpt_tree(nodes: Any, leaf: Any, note: Note) -> list[Message]:
    """The branch that ends at `leaf`. The others are answers that were regenerated, or questions that were edited."""
    said, seen = [], set()
    try:
        while leaf is not None and leaf not in seen:
            seen.add(leaf)
            message, leaf = nodes[leaf].get("message"), nodes[leaf].get("parent")
            if not message or (message.get("metadata") or {}).get("is_visually_hidden_from_conversation"):
                continue
            role, parts = message["author"]["role"], message["content"].get("parts") or [None]
            is_shown = role in ("user", "assistant", "system") and message.get("recipient", "all") == "all"
            texts = [part for part in parts if isinstance(part, str) and is_shown]
            if len(texts) < len(parts):
                note(_NOT_TEXT)
            said.append((role, "\n".join(texts)))
    except (LookupError, TypeError, AttributeError) as error:
        raise _damaged("ChatGPT", error) from None
    return _join_turns(reversed(said))


def read_claude_messages(items: Any, note: Note) -> list[Message]:
    said = []
    try:
        for item in items:
            parts = item.get("content") or [{"type": "text", "text": item["text"]}]
            texts = [cell_text(part["text"]) for part in parts if part["type"] == "text"]
            attached = [cell_text(file.get("extracted_content")) for file in item.get("attachments") or []]
            if len(texts) < len(parts) or item.get("files"):
                note(_NOT_TEXT)
            role = "user" if item["sender"] == "human" else "assistant"
            said.append((role, "\n\n".join(filter(None, [*attached, *texts]))))
    except (LookupError, TypeError, AttributeError) as error:
        raise _damaged("Claude", error) from None
    return _join_turns(said)


def _join_turns(said: Iterable[tuple[str, str]]) -> list[Message]:
    """A service splits one answer around its use of tools, while many templates require alternating roles."""
    messages: list[Message] = []
    for role, text in said:
        if text and messages and messages[-1]["role"] == role:
            messages[-1]["content"] += f"\n\n{text}"
        elif text:
            messages.append({"role": role, "content": text})
    return messages


def _damaged(service: str, error: Exception) -> ConfigError:
    return ConfigError(f"this is not a conversation of a {service} export", why=repr(error)[:100], do="export it again")

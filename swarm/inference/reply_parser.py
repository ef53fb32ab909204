"""Splits a chat model's reply into thought, answer and tool calls, with transformers' response parser."""

import re
from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple

from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase
from transformers.utils.chat_parsing.response_parser import ResponseParser

from swarm.data.text.chat_template import ChatTemplate

_THOUGHT_START, _THOUGHT_END = r"(?:<(?:\w+:)?think>|\[THINK\])", r"(?:</(?:\w+:)?think>|\[/THINK\])"
_TAG = re.compile(rf"{_THOUGHT_START}|{_THOUGHT_END}|\W+(?i:tool_calls?|args|\")\W+")
"""special tokens that the parser must see"""
_NAMED = {"repeats": True, "content": "json", "transform": {"function": {"name": "{name}", "arguments": "{content}"}}}
_CALL_FORMATS: list[dict[str, Any]] = [
    # Qwen 2.5 and 3, and what training writes if the template has no format of its own
    {"open_pattern": r"\s*<tool_call>", "close": "</tool_call>", "content": "json", "repeats": True},
    {**_NAMED, "open_pattern": r'\A\{"name": "(?P<name>[^"]+)", "parameters":', "close_pattern": r"\}\Z"},  # Llama 3
    {"open": "[TOOL_CALLS]", "content": "json"},  # Mistral
    {  # Qwen3-Coder and Qwen 3.5
        **_NAMED,
        "open_pattern": r"\s*<tool_call>\n<function=(?P<name>[\w.-]+)>",
        "close": "</tool_call>",
        "content": "xml-inline",
        "content_args": {"tag_pattern": r"<parameter=(?P<key>[^>]+)>\n(?P<value>.*?)\n</parameter>"},
    },
]
PROBE_CALL = {"name": "probe_tool", "arguments": {"key": "value"}}


class ParsedReply(NamedTuple):
    content: str
    thought: str = ""
    calls: Sequence[dict[str, Any]] = ()
    """each with `name` and `arguments`"""


class ReplyParser:
    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        self._tokenizer = tokenizer
        added = tokenizer.added_tokens_decoder.items()
        self._hidden = {index for index, token in added if token.special and not _TAG.fullmatch(token.content)}

    @cached_property
    def call_format(self) -> dict[str, Any] | None:
        """The one that reads a tool call as training writes it for this chat template; None if none does."""
        own = getattr(self._tokenizer, "response_template", None) or {}
        written = self._decode(self._encode(self._written_call)).strip()
        for candidate in filter(None, [own.get("fields", {}).get("tool_calls"), *_CALL_FORMATS]):
            if _parse(written, candidate, None, is_final=True).calls == [PROBE_CALL]:
                return dict(candidate)
        return None

    @cached_property
    def json_call_start(self) -> tuple[list[int], str]:
        """The tokens before the JSON object of a tool call, and the key of its arguments. A template that does not
        write calls as such objects gets the most common format."""
        written = re.split(_THOUGHT_END, self._written_call)[-1].lstrip()
        if found := re.search(rf'\{{"name": "{PROBE_CALL["name"]}", "(\w+)":', written):
            return self._encode(written[: found.start()]), found[1]
        return self._encode("<tool_call>\n"), "arguments"

    @cached_property
    def _written_call(self) -> str:
        call = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": PROBE_CALL}]}
        chat = {"messages": [{"role": "user", "content": "Hi"}, call]}
        try:
            [(text, [(start, _)])] = ChatTemplate(self._tokenizer).write(chat)
        except TemplateError:
            return ""
        return text[start:]

    def parse(self, prompt: Sequence[int], ids: Sequence[int], *, is_final: bool, tools: Any = None) -> ParsedReply:
        """The reply in the tokens `ids` that follow `prompt`. Calls are read only if `tools` were offered. Until the
        reply is final, it lacks its calls and any text that may become a tag."""
        before = self._decode(prompt[-8:])  # SentencePiece drops the space in front of the first token that it decodes
        text = self._decode([*prompt[-8:], *ids])[len(before) :]
        opened = re.search(rf"{_THOUGHT_START}\s*\Z", before)
        return _parse(
            opened[0] + text if opened else text, self.call_format if tools else None, tools, is_final=is_final
        )

    def _encode(self, text: str) -> list[int]:
        return ChatTemplate(self._tokenizer).tokens.encode(text).ids

    def _decode(self, ids: Sequence[int]) -> str:
        return str(self._tokenizer.decode([token for token in ids if token not in self._hidden]))


def close_thought(prompt: str) -> str:
    """If a prompt ends by opening a thought, close that, so that the answer comes next."""
    opened = re.search(rf"({_THOUGHT_START})\s*\Z", prompt)
    return f"{prompt}\n{opened[1][0]}/{opened[1][1:]}\n\n" if opened else prompt


def _parse(text: str, call_format: dict[str, Any] | None, tools: Any, *, is_final: bool) -> ParsedReply:
    thought = {"open_pattern": rf"\A\s*{_THOUGHT_START}", "close_pattern": _THOUGHT_END}
    fields = {"content": {}, "thought": thought} | ({"tool_calls": call_format} if call_format else {})
    parser = ResponseParser({"start_anchor_pattern": r"\A", "fields": fields}, prefix="", tools=tools)
    try:
        events = parser.feed(text)
        message, last_events = parser.finalize() if is_final else ({}, [])
        functions = [call.get("function", call) for call in message.get("tool_calls", ())]
        calls = [{"name": str(one["name"]), "arguments": one.get("arguments", {})} for one in functions]
    except ValueError, LookupError, TypeError, AttributeError:  # a malformed or unfinished call stays text
        return _parse(text, None, None, is_final=is_final) if call_format else ParsedReply(text)
    texts = dict.fromkeys(fields, "")
    for event in events + last_events:
        texts[event["field"]] += event["text"] if event["type"] == "region_chunk" else ""
    return ParsedReply(texts["content"], texts["thought"].strip(), calls)

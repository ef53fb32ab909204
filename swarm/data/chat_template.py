"""Chats as text, by the tokenizer's own chat template: a model learns them as it is asked later.

Templates differ in what they take. System messages that a template refuses (Gemma) go before the user's next words, and
tool calls that it leaves out become part of the answer.
"""

from __future__ import annotations

import json
import os
from typing import Any, NamedTuple

from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.data.chat_rows import is_learnt
from swarm.data.text.messages import Message

PLAIN = (
    "{% for message in messages %}{{ message.role | capitalize }}: {{ message.content }}"
    "{{ eos_token if message.role == 'assistant' else '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
"""for tokenizers without a chat template"""
_ANSWER = "forty-two"
"""a text that no template has"""


class ChatText(NamedTuple):
    text: str
    answers: tuple[tuple[int, int], ...]
    """the parts [first, last) of it, in characters, that the assistant says, with what ends its turn"""


class ChatTemplate:
    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        """`tokenizer`: with a chat template."""
        self._tokenizer = tokenizer
        self._has_tool_calls = "tool_calls" in str(tokenizer.chat_template)
        self._has_system = True
        try:
            self._render([{"role": "system", "content": "a"}, {"role": "user", "content": "b"}], None)
        except TemplateError:
            self._has_system = False

    def write(self, chat: dict[str, Any]) -> list[ChatText]:
        """The whole chat as one text. There are several where the template writes earlier turns in another way once
        others follow, as some do with reasoning: each answer then stands after what its prompt will be.

        Raises TemplateError for a chat that the template refuses."""
        messages, tools = self._fitting(chat["messages"]), chat.get("tools")
        found: list[ChatText] = []
        for index, message in enumerate(messages):
            if index == 0 or not is_learnt(message):  # nobody has asked for a greeting
                continue
            asked = self._render(messages[:index], tools, is_question=True)
            text = self._render(messages[: index + 1], tools)
            answer = len(os.path.commonprefix([asked, text])), len(text)  # noqa: RUF071 - characters, not folders
            if found and text.startswith(found[-1].text):
                found[-1] = ChatText(text, (*found[-1].answers, answer))
            else:
                found.append(ChatText(text, (answer,)))
        return found

    def write_question(self, messages: list[Message]) -> str:
        """The chat up to where the assistant begins to speak. Raises TemplateError for a chat that the template
        refuses."""
        return self._render(self._fitting(messages), None, is_question=True)

    def end_of_turn(self) -> int | None:
        """The special token that ends what the assistant says; None if the template has none there, or takes no plain
        question and answer."""
        chat = [{"role": "user", "content": "?"}, {"role": "assistant", "content": _ANSWER}]
        try:
            _, _, rest = self._render(chat, None).rpartition(_ANSWER)
        except TemplateError:
            return None
        ids = self._tokenizer(rest, add_special_tokens=False, split_special_tokens=False)["input_ids"]
        special = self._tokenizer.added_tokens_decoder
        return next((token for token in ids if token in special), None)

    def _render(self, messages: list[Message], tools: Any, *, is_question: bool = False) -> str:
        text = self._tokenizer.apply_chat_template(
            messages, tools=tools, tokenize=False, add_generation_prompt=is_question
        )
        assert isinstance(text, str)
        return text

    def _fitting(self, messages: list[Message]) -> list[Message]:
        """The messages as the template takes them."""
        found: list[Message] = []
        before = ""
        for message in messages:
            if not self._has_system and message["role"] == "system":
                before += message["content"] + "\n\n"
                continue
            if before and message["role"] == "user":
                message, before = {**message, "content": before + message["content"]}, ""
            if not self._has_tool_calls and message.get("tool_calls"):
                message = {**message, "content": _with_calls(message)}
            found.append(message)
        return found


def plain_template(*, start: bool) -> str:
    """The template for a tokenizer that has none. `start`: texts begin with its start token."""
    return "{{ bos_token }}" + PLAIN if start else PLAIN


def _with_calls(message: Message) -> str:
    """The message's text and its tool calls, as Hermes and Qwen write them."""
    calls = [call.get("function", call) if isinstance(call, dict) else call for call in message["tool_calls"]]
    written = [f"<tool_call>\n{json.dumps(call, ensure_ascii=False)}\n</tool_call>" for call in calls]
    return "\n".join(filter(None, [message["content"], *written]))

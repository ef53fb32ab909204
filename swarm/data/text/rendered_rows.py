"""Rows to which a chat template or an end token was applied before they were saved. Neither is applied again."""

import re
from functools import cached_property
from typing import Any

from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.data.text.cell_values import Note
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.template_traits import TemplateTraits
from swarm.data.text.tokenizer import without_end
from swarm.errors import ConfigError

_MARK = "\ufdd1"
_MIN_HEADER_CHARS = 4
_ANY_TEMPLATE = re.compile(
    r"\s*(<s>|<bos>|<\|begin_of_text\|>)?\s*(\[INST\]|<start_of_turn>|<\|(im_start|start_header_id|system|user)\|>)"
)


class RenderedRows:
    def __init__(self, tokenizer: PreTrainedTokenizerBase, template: ChatTemplate, note: Note) -> None:
        self._tokenizer = tokenizer
        self._template = template
        self._note = note

    def restore(self, chat: dict[str, Any]) -> dict[str, Any]:
        """The chat without stop tokens at the end of its answers; or a prompt with its completion, if its question is a
        whole rendered prompt."""
        if "completion" in chat:
            return {**chat, "completion": without_end(chat["completion"], self._tokenizer)}
        *given, last = chat["messages"]
        is_one_turn = [message["role"] for message in given if message["role"] != "system"] == ["user"]
        is_one_turn = is_one_turn and last["role"] == "assistant"
        if is_one_turn and (split := self.split(given[-1]["content"], last["content"])):
            self._note("prompts that already have the chat template are used as they are")
            return {"prompt": split[0], "completion": without_end(split[1], self._tokenizer)}
        if any(_ANY_TEMPLATE.match(message["content"]) for message in given if message["role"] == "user"):
            self._note(
                "some prompts begin with the markers of a chat template that is not this model's, and get the model's "
                "as well: save the rows as messages"
            )
        return {**chat, "messages": [self._without_stop(message) for message in chat["messages"]]}

    def split(self, question: str, answer: str) -> tuple[str, str] | None:
        """(prompt, completion) if the assistant's header ends the question or begins the answer."""
        text = question + answer
        for header in self._headers:
            words = header.strip()
            at = text.find(words, max(0, len(question.rstrip()) - len(words)), len(question) + len(header))
            if 0 < at <= len(question):
                space = header[len(header.rstrip()) :]
                return text[:at] + words + space, text[at + len(words) :].removeprefix(space)
        return None

    def _without_stop(self, message: dict[str, Any]) -> dict[str, Any]:
        content = message["content"].rstrip() if message["role"] == "assistant" else ""
        stop = next((stop for stop in self._stops if content.endswith(stop) and content != stop), None)
        return message if stop is None else {**message, "content": content.removesuffix(stop)}

    @cached_property
    def _stops(self) -> list[str]:
        end_of_turn = self._template.end_of_turn()
        turn = [] if end_of_turn is None else [self._tokenizer.added_tokens_decoder[end_of_turn].content]
        return [str(self._tokenizer.eos_token), *turn]

    @cached_property
    def _headers(self) -> list[str]:
        """What the template writes between a question and its answer, with and without the start of a thought."""
        try:
            asked = TemplateTraits(self._tokenizer).render([{"role": "user", "content": _MARK}], is_question=True)
        except TemplateError, ConfigError:
            return []
        header = asked.rpartition(_MARK)[2]
        return [one for one in (header, header.partition("<think>")[0]) if len(one.strip()) >= _MIN_HEADER_CHARS]

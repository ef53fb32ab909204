"""Turns a request of `swarm serve` into the token ids of its prompt."""

import inspect
import re
import threading
from typing import Any

from jinja2 import TemplateError

from swarm.data.replies.reply_parser import reply_parser
from swarm.data.templates.named_templates import all_sources
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.template_traits import THINKING_OPTIONS
from swarm.errors import ConfigError, one_line
from swarm.inference.conversation import with_system_message
from swarm.inference.generation import text_to_ids
from swarm.inference.opened_model import OpenedModel
from swarm.inference.serving.schemas import ChatRequest, CompletionRequest, RequestError
from swarm.inference.serving.structured_output import GrammarVocabulary


class PromptEncoder:
    def __init__(self, target: OpenedModel, context_length: int) -> None:
        self.target = target
        self.context_length = context_length
        self.parser = reply_parser(target.tokenizer)
        self._template = ChatTemplate(target.tokenizer)
        self._lock = threading.Lock()
        self.vocabulary = GrammarVocabulary(target)
        self._max_chars = context_length * max(map(len, target.tokenizer.get_vocab()))

    def encode(self, request: ChatRequest | CompletionRequest) -> list[int]:
        """Turn a request into the token ids of its prompt. Raises RequestError if the prompt cannot be rendered, or
        leaves no room for an answer."""
        is_chat = isinstance(request, ChatRequest)
        with self._lock:  # tokenizing takes hundreds of bytes per character
            text = self._render(request) if isinstance(request, ChatRequest) else request.prompt
            size = f"{len(text):,} characters"
            if len(text) <= self._max_chars:
                ids = self._template.tokens.encode(text).ids if is_chat else text_to_ids(self.target.tokenizer, text)
                if self.room_after(ids) > 0:
                    return ids
                size = f"{len(ids):,} tokens"
        message = f"the prompt has {size}, and the maximum context length is {self.context_length:,} tokens: shorten it"
        if self.context_length < self.target.longest_context:
            message += f", or start swarm serve with --context-length {self.target.longest_context}"
        raise RequestError(message, param="messages" if is_chat else "prompt", code="context_length_exceeded")

    def room_after(self, prompt: list[int]) -> int:
        return self.context_length - len(self.target.prompt_format.leading_ids) - max(1, len(prompt))

    def _render(self, request: ChatRequest) -> str:
        if not self.target.tokenizer.chat_template:
            raise RequestError("this model has no chat template: use /v1/completions", param="messages")
        messages = with_system_message(self.target, [one.model_dump(exclude_none=True) for one in request.messages])
        try:
            if request.offered_tools and not request.forces_call and not self.parser.call_formats:
                raise RequestError("this model's format of tool calls is not supported: use llama.cpp", param="tools")
            text = self._template.question_text(messages, request.offered_tools, **self._options(request))
            return (
                text + self.parser.before_answer(text, tools=request.offered_tools) if request.is_structured else text
            )
        except (TemplateError, ConfigError) as error:
            raise RequestError(
                f"the chat template refuses these messages: {one_line(error)}", param="messages"
            ) from None

    def _options(self, request: ChatRequest) -> dict[str, Any]:
        """The variables that the request sets and the template reads."""
        tokenizer = self.target.tokenizer
        effort = request.reasoning_effort
        source = all_sources(tokenizer)
        options = dict[str, Any]()
        reserved = {"self", "messages", "tools", *inspect.signature(tokenizer.apply_chat_template).parameters}
        known = set(re.findall(r"(?<![\w.'\"])\w+", source)) - reserved
        if request.is_structured:
            options = dict.fromkeys(THINKING_OPTIONS, False)
        elif effort is not None:
            options = dict.fromkeys(THINKING_OPTIONS, effort != "none") | {"reasoning_effort": effort}
            if not known & options.keys() and (effort != "none") != ("think" in source):
                raise RequestError(
                    "reasoning_effort cannot be set for this model: leave it out", param="reasoning_effort"
                )
        for name, value in request.chat_template_kwargs.items():
            if name in reserved or (value and name not in known):
                raise RequestError(f"the chat template has no option {name!r}", param="chat_template_kwargs")
        options = {name: value for name, value in (options | request.chat_template_kwargs).items() if name in known}
        return options | {"continue_final_message": request.continue_final_message}

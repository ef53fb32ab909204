"""Chats as text, by the tokenizer's own chat template: a model learns them as it is asked later.

Every answer follows exactly the prompt that the template writes for it at inference, and ends with a stop token.
text/template_traits.py finds out what a template keeps, and text/template_fitting.py rewrites the rest.
"""

import os
import re
from collections.abc import Collection
from functools import cached_property
from typing import Any, NamedTuple

from transformers import PreTrainedTokenizerBase

from swarm.data.templates.thought_tags import open_thought, think_block
from swarm.data.text.cell_values import Note, ignore_note
from swarm.data.text.chat_rows import is_learned
from swarm.data.text.chat_tokens import BREAK, ChatTokens, Spans
from swarm.data.text.messages import REASONING, Message, Turns
from swarm.data.text.template_fitting import fit_chat
from swarm.data.text.template_traits import PROBE_TOOLS, THINKING_OPTIONS, TemplateTraits, with_reasoning
from swarm.errors import ConfigError

PLAIN = (
    "{% for message in messages %}{{ message.role | capitalize }}: {{ message.content }}"
    "{{ eos_token if message.role == 'assistant' else '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
"""The template for tokenizers that have none."""
NO_TEMPLATE = "no chat template: training and exports use User: and Assistant:"
LACKS_TEMPLATES = "lacks_owner_templates"
"""An attribute of the tokenizer (`training_tokenizer`)"""
TURNS_AT_ONCE = 32
"""Finding an answer takes two renderings of all that precedes it, so longer chats are rendered in blocks."""
_MARK = "\ufdd1"
_END_OF_CALL = re.compile(r"<\|(call\||eom_id\||eom\||tool_response)>")
_HEADER_CHARS = 20


class ChatText(NamedTuple):
    text: str
    """The text, which must be tokenized by `ChatTemplate.tokens`, since control tokens inside messages are escaped."""
    answers: Spans
    """The character spans [first, last) of the assistant's turns, including their stop tokens."""


class ChatTemplate:
    """Renders chats with a tokenizer's template.

    `tokenizer`: with a chat template. `note` receives each change that the user should know about."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, *, note: Note = ignore_note) -> None:
        self._tokenizer = tokenizer
        self._note = note
        self.traits = TemplateTraits(tokenizer)
        self.tokens = ChatTokens(tokenizer, self.plain_chats)

    def write(self, chat: dict[str, Any]) -> list[ChatText]:
        """The whole chat as one text. There are several where the template writes earlier turns in another way once
        others follow, as some do with reasoning: each answer then stands after what its prompt will be.

        Raises TemplateError for a chat that the template refuses, and ConfigError if it can write none."""
        if self._tokenizer.chat_template in (plain_template(start=False), plain_template(start=True)):
            self._note(NO_TEMPLATE)
        if chat.get("tools") and getattr(self._tokenizer, LACKS_TEMPLATES, False):
            raise ConfigError(
                "this machine cannot write the run's chats with tools as its owner does",
                why="the model may have a chat template for tools, and the owner has yet to send it",
                do="try again while the person who started the run is online",
            )
        escaped = self.tokens.escape(chat)
        if escaped != chat:
            self._note("control tokens inside messages are learnt as ordinary text")
        messages, tools = fit_chat(escaped["messages"], escaped.get("tools"), self.traits, self._note)
        turns = Turns(messages)
        if len(turns) <= TURNS_AT_ONCE:
            return self._write(messages, tools)
        blocks = [
            text
            for first in range(0, len(turns), TURNS_AT_ONCE)
            for text in self._write(turns.excerpt(first, min(first + TURNS_AT_ONCE, len(turns)), context=2), tools)
        ]
        return self._joined(blocks, messages, tools) or blocks

    def question_text(self, messages: list[Message], tools: Any = None, **options: Any) -> str:
        """The chat up to where the assistant begins to speak, for `tokens.encode`. `options`: variables of the
        template, such as `enable_thinking`. Raises the errors of `write`."""
        fitted, tools = fit_chat(self.tokens.escape(messages), self.tokens.escape(tools), self.traits, self._note)
        return self.traits.given(tools).render(
            fitted, tools, is_question=not options.get("continue_final_message"), **options
        )

    def question_ids(self, messages: list[Message], tools: Any = None, **options: Any) -> list[int]:
        """The token ids of `question_text`."""
        return self.tokens.encode(self.question_text(messages, tools, **options)).ids

    def end_of_turn(self, tools: Any = None) -> int | None:
        """The special token that ends what the assistant says in a chat with these tools; None if the template has none
        there, or takes no plain question and answer. A token that also ends a thought does not count."""
        traits = self.traits.given(tools)
        try:
            return self._first_added(traits.after_answer, but=[tags.end for tags in traits.written_thought_tags])
        except ConfigError:
            return None

    def end_of_call(self) -> int | None:
        """The special token that ends a turn with a tool call, if the template has one for that alone."""
        try:
            ends = [*_END_OF_CALL.finditer(self.traits.given(PROBE_TOOLS).after_call)]
        except ConfigError:
            return None
        return self._first_added(ends[-1][0]) if ends else None

    def _first_added(self, text: str, but: Collection[str] = ()) -> int | None:
        added = self._tokenizer.added_tokens_decoder
        names = ((token, added[token].content.strip()) for token in self.tokens.encode(text).ids if token in added)
        return next((token for token, name in names if name and name not in but), None)

    def plain_chats(self) -> str:
        """Ordinary chats without and with tools, as the templates write them."""
        try:
            return self.traits.two_turns + self.traits.given(PROBE_TOOLS).two_turns
        except ConfigError:  # a model without a usable template still writes plain text
            return ""

    @cached_property
    def _stop(self) -> re.Pattern[str]:
        """Matches the tokens at which generation ends. A tool call may have its own."""
        added = self._tokenizer.added_tokens_decoder
        ends = (self.end_of_turn(), self.end_of_turn(PROBE_TOOLS))
        stops = [str(self._tokenizer.eos_token), *(added[end].content for end in ends if end is not None)]
        return re.compile("|".join([*map(re.escape, stops), _END_OF_CALL.pattern]))

    def _write(self, messages: list[Message], tools: Any) -> list[ChatText]:
        found: list[ChatText] = []
        for index, message in enumerate(messages):
            if index == 0 or not is_learned(message):  # an initial greeting has no prompt
                continue
            asked, answer = self._prompt_and_answer(messages[:index], message, tools)
            text = asked + answer
            span = len(asked), len(text)
            if found and asked.startswith(found[-1].text):
                found[-1] = ChatText(text, (*found[-1].answers, span))
            else:
                found.append(ChatText(text, (span,)))
        return found

    def _prompt_and_answer(self, before: list[Message], message: Message, tools: Any) -> tuple[str, str]:
        reasoning = message.get(REASONING, "")
        traits = self.traits.given(tools)
        if message.get("tool_calls") and message["content"] and traits.writes_text_as_thought:
            return self._with_commentary(before, message, tools)
        options = traits.reasoning_options if reasoning else {}
        if options is None:  # the template would drop it
            message = with_reasoning(message, "")
            options = THINKING_OPTIONS
        else:
            reasoning = ""

        def render(*last: Message) -> str:
            text = traits.render([*before, *last], tools, is_question=not last, **options)
            return text.replace("\\ufdd0", BREAK)  # as JSON in ASCII spells it

        asked = render()
        text = render(message)
        thought = open_thought(asked, traits.thought_tags)
        if text.startswith(asked) and not reasoning and (not thought or thought.end in text[len(asked) :]):
            answer = text[len(asked) :]
        else:
            answer = _answer_in(text, render({**message, "content": _MARK + message["content"]}), asked, message)
            if thought:
                own_end = re.search(rf"{re.escape(thought.end)}\s*\Z", text[: len(text) - len(answer)][-40:])
                end = own_end[0] if own_end else thought.empty_end
                answer = (reasoning or message.get(REASONING, "")) + end + answer
            elif reasoning:
                answer = think_block(reasoning) + answer
        return asked, self._stopped(answer, asked)

    def _with_commentary(self, before: list[Message], message: Message, tools: Any) -> tuple[str, str]:
        """gpt-oss writes text for the user before a call in its channel `commentary`, which its template lacks."""
        (asked, thought_and_call), (_, call), (_, text_and_call) = (
            self._prompt_and_answer(before, with_reasoning({**message, "content": ""}, thought), tools)
            for thought in (message.get(REASONING, ""), "", message["content"])
        )
        return asked, thought_and_call.removesuffix(call) + text_and_call.replace("analysis", "commentary", 1)

    def _stopped(self, answer: str, asked: str) -> str:
        """The answer with a stop token, and without the header of a further answer that some templates always add."""
        stops = list(self._stop.finditer(answer))
        if not stops:
            self._note("the chat template ends answers without a stop token: the end-of-text token is added")
            return answer + str(self._tokenizer.eos_token)
        rest = answer[stops[-1].end() :]
        return answer[: stops[-1].end()] if rest.strip() and asked.endswith(rest) else answer

    def _joined(self, blocks: list[ChatText], messages: list[Message], tools: Any) -> list[ChatText]:
        """The whole chat with the answers of its blocks; empty if the template does not write them the same there."""
        learned = [index for index, message in enumerate(messages) if index and is_learned(message)]
        if not learned:
            return []
        whole = "".join(self._prompt_and_answer(messages[: learned[-1]], messages[learned[-1]], tools))
        answers: list[tuple[int, int]] = []
        for text, spans in blocks:
            begin = max(0, spans[0][0] - _HEADER_CHARS)
            at = whole.find(text[begin:], max(0, answers[-1][1] - _HEADER_CHARS) if answers else 0)
            if at < 0:
                return []
            answers += [(first - begin + at, last - begin + at) for first, last in spans]
        return [ChatText(whole, tuple(answers))]


def plain_template(*, start: bool) -> str:
    """The template for a tokenizer that has none. `start`: texts begin with its start token."""
    return "{{ bos_token }}" + PLAIN if start else PLAIN


def _answer_in(text: str, marked: str, asked: str, message: Message) -> str:
    """The end of `text` that is its last `message`, without the header. `marked`: the same text with `_MARK` before the
    content."""
    _, mark, rest = marked.rpartition(_MARK)
    if mark and all(call["function"]["name"] in rest for call in message.get("tool_calls", ())):
        return rest[len(rest) - _shared_length(rest[::-1], text[::-1]) :]
    shared = _shared_length(asked, text)  # calls stand before the content, or in its place
    tag = re.search(r"<[^<>\s]*\Z", text[:shared])
    return text[tag.start() if tag and shared < len(asked) else shared :]


def _shared_length(one: str, other: str) -> int:
    return len(os.path.commonprefix([one, other]))  # noqa: RUF071 - characters, not folders

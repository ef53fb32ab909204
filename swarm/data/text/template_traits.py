"""What a chat template does with each part of a chat, found by small probes that are rendered on first use."""

import contextlib
import copy
import datetime
import json
import re
from functools import cached_property, lru_cache
from typing import Any

from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase
from transformers.utils.chat_template_utils import _compile_jinja_template

from swarm.data.templates.named_templates import TOOL_USE, all_sources, rewrite_templates, templates_of
from swarm.data.templates.thought_tags import TAG, THINK, ThoughtTags, tags_named_in
from swarm.data.text.messages import REASONING, Message, is_plain
from swarm.errors import ConfigError, one_line

TEMPLATE_DATE = datetime.datetime(2025, 1, 1, 12)
"""The current time as templates see it, so that all peers get the same tokens on every day."""
THINKING_OPTIONS = {"enable_thinking": True, "thinking": True}
REASONING_KEYS = (REASONING, "thinking", "reasoning")
"""The names under which templates read a message's thought"""
PROBE_QUESTION, PROBE_ANSWER, PROBE_THOUGHT = "probe-question", "probe-answer", "probe-thought"
PROBE_CALL = {"name": "probe_tool", "arguments": {"key": "value"}}
_EXTRA = "probe-extra"
_ASKED, _SAID = {"role": "user", "content": PROBE_QUESTION}, {"role": "assistant", "content": PROBE_ANSWER}
_PARAMETERS = {"type": "object", "properties": {"key": {"type": "string", "description": "a"}}, "required": ["key"]}
PROBE_TOOLS = [{"type": "function", "function": {"name": "probe_tool", "description": "a", "parameters": _PARAMETERS}}]


class TemplateTraits:
    """`tools`: whether the probes offer tools. A tokenizer may have another template for such chats."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, *, tools: bool = False) -> None:
        self._tokenizer = tokenizer
        self._tools = PROBE_TOOLS if tools else None

    @classmethod
    def of_template(cls, tokenizer: PreTrainedTokenizerBase, name: str) -> TemplateTraits:
        """The traits of one of the tokenizer's named templates."""
        alone = copy.copy(tokenizer)
        alone.chat_template = templates_of(tokenizer)[name]
        return cls(alone, tools=name == TOOL_USE)

    def given(self, tools: Any) -> TemplateTraits:
        """The traits for a chat with these tools."""
        return self._with_tools if tools is not None and self.has_tools else self

    def render(self, messages: list[Message], tools: Any = None, *, is_question: bool = False, **options: Any) -> str:
        """Render a chat with the template. Raises TemplateError for a chat that the template refuses, and ConfigError
        if it refuses a plain one."""
        if any(map(_has_all_parts, messages)) and self.writes_text_as_thought:  # it refuses two of them
            messages = [with_reasoning(one, "") if _has_all_parts(one) else one for one in messages]
        return self._render(messages, tools, self.needs_parts, add_generation_prompt=is_question, **options)

    @cached_property
    def needs_parts(self) -> bool:
        """Whether content must be a list of parts, as for many models that also take pictures.

        Raises ConfigError if the template loses a plain question or answer in either form."""
        why = "the question or the answer is missing in what it writes"
        for as_parts in (False, True):
            try:
                asked = self._render([_ASKED], self._tools, as_parts, add_generation_prompt=True)
                if PROBE_QUESTION in asked and PROBE_ANSWER in self._render([_ASKED, _SAID], self._tools, as_parts):
                    return as_parts
            except TemplateError as error:
                why = why if as_parts else one_line(error)
        raise ConfigError(
            "the tokenizer's chat template cannot write a question and its answer",
            why=why,
            do="correct its chat_template.jinja, or use another tokenizer",
        )

    @cached_property
    def two_turns(self) -> str:
        """A chat of two questions and answers, or of one if the template accepts no more."""
        return self._try([_ASKED, _SAID] * 2) or self.render([_ASKED, _SAID], self._tools)

    @cached_property
    def after_answer(self) -> str:
        return self.render([_ASKED, _SAID], self._tools).rpartition(PROBE_ANSWER)[2]

    @cached_property
    def after_call(self) -> str:
        return self._try([_ASKED, _calling(self.argument_type)]).rpartition(_EXTRA)[2] if self.argument_type else ""

    @cached_property
    def missing_header(self) -> str:
        """What stands before each answer, if the template has no generation prompt that writes it."""
        asked = self._try([_ASKED])
        text = self._try([_ASKED, _SAID])
        if asked != self._try([_ASKED], is_question=True) or not text.startswith(asked):
            return ""
        header = text[len(asked) :].partition(PROBE_ANSWER)[0]
        return header.rstrip(" ") if header.strip() else ""  # a last space belongs to the answer's first token

    @cached_property
    def has_system(self) -> bool:
        return _EXTRA in self._try([{"role": "system", "content": _EXTRA}, _ASKED], is_question=True)

    @cached_property
    def has_later_system(self) -> bool:
        first, later = ({"role": "system", "content": f"{_EXTRA}-{number}"} for number in "12")
        return self._try([first, _ASKED, _SAID, later, _ASKED], is_question=True).count(_EXTRA) == 2

    @cached_property
    def has_developer(self) -> bool:
        return _EXTRA in self._try([{"role": "developer", "content": _EXTRA}, _ASKED], is_question=True)

    @cached_property
    def has_tools(self) -> bool:
        try:
            return "probe_tool" in self._with_tools._try([_ASKED], is_question=True)
        except ConfigError:
            return False

    @cached_property
    def argument_type(self) -> type | None:
        """The type in which the template takes the arguments of a call; None if it does not write calls."""
        for kind in (dict, str):
            text = self._try([_ASKED, _calling(kind)])
            if "probe_tool" in text and _EXTRA in text and "{'key'" not in text:  # Python's repr is not JSON
                return kind
        return None

    @cached_property
    def has_parallel_calls(self) -> bool:
        return self._try([_ASKED, _calling(self.argument_type, count=2)]).count(_EXTRA) == 2

    @cached_property
    def has_text_beside_calls(self) -> bool:
        return PROBE_ANSWER in self._try([_ASKED, {**_calling(self.argument_type), "content": PROBE_ANSWER}])

    @cached_property
    def writes_text_as_thought(self) -> bool:
        """Whether text beside a call cannot be told from a thought, as with gpt-oss."""
        call = _calling(self.argument_type)
        text = self._try([_ASKED, {**call, "content": PROBE_ANSWER}])
        return PROBE_ANSWER in text and text == self._try([_ASKED, with_reasoning(call, PROBE_ANSWER)])

    @cached_property
    def takes_any_call_id(self) -> bool:
        return bool(self._try([_ASKED, _calling(self.argument_type, call_id="a")]))

    @cached_property
    def has_results_after_calls(self) -> bool:
        return self._has_results(_calling(self.argument_type))

    @cached_property
    def has_results_after_text(self) -> bool:
        return self._has_results(_SAID)

    @cached_property
    def reasoning_options(self) -> dict[str, bool] | None:
        """The options with which the template writes an answer's reasoning after its prompt; None if it does not."""
        for options in ({}, THINKING_OPTIONS):
            asked = self._try([_ASKED], is_question=True, **options)
            text = self._try([_ASKED, with_reasoning(_SAID, PROBE_THOUGHT)], **options)
            if asked and text.startswith(asked) and PROBE_THOUGHT in text:
                return options
        return None

    @cached_property
    def thought_tags(self) -> list[ThoughtTags]:
        """The tags that the template writes around a thought, those that it or the vocabulary only names, and
        training's own."""
        named = tags_named_in(all_sources(self._tokenizer))
        in_vocabulary = tags_named_in(" ".join(self._tokenizer.get_added_vocab()))
        named += [tags for tags in in_vocabulary if "think" in tags.end.lower()]  # a user's own tags stay in the answer
        return [*dict.fromkeys([*self.written_thought_tags, *named, THINK])]

    @cached_property
    def written_thought_tags(self) -> list[ThoughtTags]:
        """One pair, or none if the template has no place for a thought. The start may be the end of the prompt."""
        try:
            options = self.reasoning_options
        except ConfigError:
            return []
        if options is None:
            return []
        asked = self._try([_ASKED], is_question=True, **options)
        text = self._try([_ASKED, with_reasoning(_SAID, PROBE_THOUGHT)], **options)
        start, _, rest = text[len(asked) :].partition(PROBE_THOUGHT)
        header = asked.rpartition(PROBE_QUESTION)[2]
        between = rest.partition(PROBE_ANSWER)[0]
        if not start.strip():
            start = header[
                max((tag.start() for tag in TAG.finditer(header)), default=header.rstrip().rfind("\n") + 1) :
            ]
        end = between[: tag.end()] if (tag := TAG.search(between)) else between
        return [ThoughtTags(start.strip(), end.strip())] if start.strip() and end.strip() else []

    @cached_property
    def thinks_only_on_request(self) -> bool:
        try:
            return self._try([_ASKED], is_question=True) != self._try([_ASKED], is_question=True, **THINKING_OPTIONS)
        except ConfigError:
            return False

    @cached_property
    def keeps_think_tags(self) -> bool:
        """Whether the template knows nothing of reasoning, and writes it like any other content."""
        content = f"<think>\n{_EXTRA}\n</think>\n\n{PROBE_ANSWER}"
        asked = self.render([_ASKED], self._tools, is_question=True)
        text = self._try([_ASKED, {**_SAID, "content": content}])
        return content in text and text.startswith(asked) and "think>" not in asked and self.reasoning_options is None

    @cached_property
    def _with_tools(self) -> TemplateTraits:
        return self if self._tools else TemplateTraits(self._tokenizer, tools=True)

    @cached_property
    def _special_tokens(self) -> dict[str, Any]:
        return self._tokenizer.special_tokens_map

    def _has_results(self, before: Message) -> bool:
        result = {"role": "tool", "content": "probe-result", "tool_call_id": "call00000", "name": "probe_tool"}
        return "probe-result" in self._try([_ASKED, before, result], is_question=True)

    def _try(self, messages: list[Message], **options: Any) -> str:
        try:
            return self.render(messages, self._tools, **options)
        except TemplateError:
            return ""

    def _render(self, messages: list[Message], tools: Any, as_parts: bool, **options: Any) -> str:
        if as_parts:
            messages = [{**message, "content": [{"type": "text", "text": message["content"]}]} for message in messages]
        try:
            source = with_fixed_date(self._tokenizer.get_chat_template(tools=tools))
            if tools is None and options.keys() <= {"add_generation_prompt"} and all(map(is_plain, messages)):
                # `apply_chat_template` spends most of its time on converting objects, of which there are none here
                variables = {"add_generation_prompt": False, **self._special_tokens, **options}
                text = _compile_jinja_template(source).render(
                    messages=messages, tools=None, documents=None, **variables
                )
            else:
                text = self._tokenizer.apply_chat_template(
                    messages, tools=tools, chat_template=source, tokenize=False, **options
                )
        except (TypeError, ValueError, LookupError, AttributeError, ArithmeticError, RecursionError) as error:
            raise TemplateError(one_line(error)) from None  # Jinja passes on what an expression raises
        assert isinstance(text, str)
        return text


def add_generation_prompt(tokenizer: PreTrainedTokenizerBase) -> None:
    """Complete each chat template that lacks a generation prompt. The assistant's header would otherwise be learned,
    and said, as the beginning of each answer."""

    def completed(name: str, source: str) -> str:
        with contextlib.suppress(ConfigError):  # a template that cannot write chats matters only when it is used
            if header := TemplateTraits.of_template(tokenizer, name).missing_header:
                prompt = f"{{{{ {json.dumps(header, ensure_ascii=False)} if add_generation_prompt else '' }}}}"
                return source.removesuffix("\n") + prompt  # as Jinja reads a file
        return source

    rewrite_templates(tokenizer, completed)


@lru_cache
def with_fixed_date(source: str) -> str:
    """The template with a macro that hides the library's `strftime_now`. Functions cannot be passed to a template."""
    if "strftime_now" not in source:
        return source
    directives = sorted({*re.findall(r"%-?[aAbBdeFHIjmMpSTuwyYzZ]", source)})
    filters = "".join(f" | replace('{directive}', '{TEMPLATE_DATE.strftime(directive)}')" for directive in directives)
    return "{% macro strftime_now(format) %}{{ format" + filters + " }}{% endmacro %}" + source


def with_reasoning(message: Message, reasoning: str) -> Message:
    """The message with its reasoning under each name that templates read."""
    return {**message, **dict.fromkeys(REASONING_KEYS, reasoning)}


def _has_all_parts(message: Message) -> bool:
    return bool(message.get("tool_calls") and message["content"] and message.get(REASONING))


def _calling(kind: type | None, *, count: int = 1, call_id: str = "") -> Message:
    arguments = {"key": _EXTRA}
    function = {"name": "probe_tool", "arguments": json.dumps(arguments) if kind is str else arguments}
    calls = [{"id": call_id or f"call{number:05}", "type": "function", "function": function} for number in range(count)]
    return {"role": "assistant", "content": "", "tool_calls": calls}

"""What training writes around an answer, a thought and a call, found by writing short chats with the template."""

import re
from functools import cached_property
from typing import Any

from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.data.templates.thought_tags import TAG, open_thought
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.messages import REASONING
from swarm.data.text.stop_tokens import stop_ids
from swarm.data.text.template_traits import PROBE_ANSWER, PROBE_CALL, PROBE_QUESTION, PROBE_THOUGHT, PROBE_TOOLS
from swarm.errors import ConfigError


class ReplyMarkup:
    """Everything is empty for a tokenizer without a template. `tools`: whether the chats offer any."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, *, tools: bool) -> None:
        self._tokenizer = tokenizer
        self._template = ChatTemplate(tokenizer)
        self._tools = PROBE_TOOLS if tools else None
        self.traits = self._template.traits.given(self._tools)

    def before_answer(self, prompt: str) -> str:
        """What the model writes after this prompt before an answer without a thought: the end of a thought that the
        prompt has opened, an empty thought, or a header."""
        asked, reply = self._plain
        lead = reply.partition(PROBE_ANSWER)[0].rstrip(" ")  # a last space belongs to the answer's first token
        if prompt.endswith(asked.rpartition(PROBE_QUESTION)[2]):
            return lead
        opened = open_thought(prompt, self.traits.thought_tags)
        return (opened.empty_end if opened else "") + self._after_thought(asked, lead).strip()

    @cached_property
    def patterns(self) -> list[str]:
        """Each matches text of the template that is neither thought nor answer."""
        asked, reply = self._plain
        lead, _, end = reply.partition(PROBE_ANSWER)
        header = self._after_thought(asked, lead).strip()
        asked, reply = self._write(content=PROBE_ANSWER, **{REASONING: PROBE_THOUGHT})
        between = self._after_thought(asked, reply.partition(PROBE_ANSWER)[0]).strip().removesuffix(header).strip()
        found = [self._header_pattern(header)] if header else []
        found += [self._anchored(between, re.escape(between))] if between else []
        return found + ([rf"{re.escape(end)}\Z"] if end else [])

    def written_calls(self, count: int) -> str:
        """A reply of `count` times the `PROBE_CALL`, after any empty thought."""
        calls = [{"type": "function", "function": PROBE_CALL}] * count
        return self._after_thought(*self._write(content="", tool_calls=calls))

    def _header_pattern(self, header: str) -> str:
        """The last word between a header's tags names a channel, and a model may know more of them than the probes
        show, such as gpt-oss's `commentary`."""
        words = [*re.finditer(r"\w+", TAG.sub(lambda tag: " " * len(tag[0]), header))]
        if not (words and TAG.search(header, words[-1].end())):
            return self._anchored(header, re.escape(header))
        return rf" ?{re.escape(header[: words[-1].start()])}[\w.-]+{re.escape(header[words[-1].end() :])}"

    def _anchored(self, text: str, pattern: str) -> str:
        """Ordinary words are markup only where an answer begins."""
        if self._template.tokens.control.search(text):
            return pattern
        ends = "|".join(re.escape(tags.end) for tags in self.traits.thought_tags)
        return rf"(?<=\A|{ends})\s*{pattern}"

    def _after_thought(self, prompt: str, reply: str) -> str:
        known = self.traits.thought_tags
        tags = open_thought(prompt, known) or next((one for one in known if reply.lstrip().startswith(one.start)), None)
        return reply if tags is None else reply.partition(tags.end)[2]

    @cached_property
    def _plain(self) -> tuple[str, str]:
        return self._write(content=PROBE_ANSWER)

    def _write(self, **answer: Any) -> tuple[str, str]:
        """(prompt, reply up to its stop token)"""
        messages = [{"role": "user", "content": PROBE_QUESTION}, {"role": "assistant", **answer}]
        try:
            [(text, [(start, _)])] = self._template.write({"messages": messages, "tools": self._tools})
        except TemplateError, ConfigError:
            return "", ""
        stops = self._tokenizer.convert_ids_to_tokens(sorted(stop_ids(self._tokenizer)))
        return text[:start], re.split("|".join(map(re.escape, stops)), text[start:])[0]

"""Turns generated tokens into thought, answer and tool calls, for every command that shows or scores them.

transformers' response parser does the reading. Its fields come from the tokenizer's `response_template`, and from what
training writes with the chat template. Only stop tokens, padding and the template's own tokens are dropped.
"""

import re
from collections.abc import Sequence
from functools import cached_property, lru_cache
from itertools import takewhile
from typing import Any, NamedTuple

from transformers import PreTrainedTokenizerBase
from transformers.utils.chat_parsing.response_parser import ResponseParser

from swarm.data.replies.call_formats import LISTED_FORMATS, TAGGED_JSON, Call, Field, calls_in, probed_formats
from swarm.data.replies.reply_markup import ReplyMarkup
from swarm.data.templates.named_templates import all_sources
from swarm.data.templates.thought_tags import ThoughtTags, open_thought, think_block
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.chat_tokens import BREAK
from swarm.data.text.stop_tokens import stop_ids
from swarm.data.text.template_fitting import calls_as_text
from swarm.data.text.template_traits import PROBE_CALL, PROBE_TOOLS, REASONING_KEYS

PROMPT_END_TOKENS = 48
"""Enough for the tag of a thought, also if each byte is a token"""
_ORDINARY_TEXT = "Yes, f(x) is here."
_THOUGHT, _MARKUP, _CALL = "thought", "markup", "call"
_MALFORMED = (ValueError, LookupError, TypeError, AttributeError, RecursionError)


class ParsedReply(NamedTuple):
    content: str
    thought: str = ""
    calls: Sequence[Call] = ()


class ReplyParser:
    """Get one from `reply_parser`, since its probes take longer than reading a reply."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        self._tokenizer = tokenizer
        self._tokens = ChatTemplate(tokenizer).tokens
        self._plain, self._with_tools = (ReplyMarkup(tokenizer, tools=tools) for tools in (False, True))
        self._stops = stop_ids(tokenizer)

    def text(self, ids: Sequence[int]) -> str:
        """Plain text, without the tokens that mark texts and turns."""
        return self._decode([token for token in ids if token not in self._hidden])

    def parse(
        self, prompt: Sequence[int], ids: Sequence[int], *, is_final: bool = True, tools: Any = None
    ) -> ParsedReply:
        """The reply in the tokens `ids` that follow `prompt`. Calls are read only if `tools` were offered. Until the
        reply is final, it lacks its calls and any text that may become a tag."""
        before, text = self._continuation(prompt, ids)
        text = text if is_final else text.rstrip("\ufffd")  # the rest of a character is yet to come
        opened = open_thought(before, self._thought_tags)
        text = opened.start + text if opened else text
        for formats in (self.call_formats if tools else [], []):  # a malformed or unfinished call stays text
            if (reply := self._read(text, self._fields(formats), tools, is_final=is_final)) is not None:
                return reply
        return ParsedReply(self._clean(text))

    def answer(self, prompt: Sequence[int], ids: Sequence[int], *, tools: Any = None) -> str:
        """What is scored of a reply: all but its thought. Calls of `tools` have one form for all models."""
        content, _, calls = self.parse(prompt, ids, tools=tools)
        return calls_as_text(content.strip(), calls)

    def whole(self, prompt: Sequence[int], ids: Sequence[int]) -> str:
        """A reply with its thought, for people and for their reward functions. It is as the model wrote it, unless its
        parts are separated by tokens that are never shown."""
        written = self._until_stop(ids)
        if self._hidden.isdisjoint(written):
            return self._decode(written)
        content, thought, _ = self.parse(prompt, written)
        return think_block(thought) + content.lstrip() if thought else content

    def may_think(self, prompt: Sequence[int]) -> bool:
        """Whether the model can be expected to think after this prompt."""
        end = self._decode(prompt[-PROMPT_END_TOKENS:]).rstrip()
        if open_thought(end, self._thought_tags):
            return True
        is_switched_off = any(end.endswith(tags.end) for tags in self._thought_tags)
        is_switched_off |= self._plain.traits.thinks_only_on_request
        is_known = any(tags.end in all_sources(self._tokenizer) for tags in self._thought_tags)
        return (is_known or bool(self._own_thought)) and not is_switched_off

    def before_answer(self, prompt: str, *, tools: Any = None) -> str:
        """The text to add to a prompt so that the answer comes next, without a thought."""
        return (self._with_tools if tools else self._plain).before_answer(prompt)

    @property
    def shown_tokens(self) -> list[int]:
        """The added tokens that a reply keeps, such as a user's labels."""
        return sorted(self._tokenizer.added_tokens_decoder.keys() - self._hidden)

    @cached_property
    def call_formats(self) -> list[Field]:
        """The forms in which this model may write a call; empty if its template has one that cannot be read."""
        written = [self._with_tools.written_calls(count) for count in (1, 2)]
        own = [field for field in [self._own_fields.get("tool_calls")] if field and self._spares_text(field)]
        listed = [field for field in [*own, *LISTED_FORMATS] if self._reads([field, TAGGED_JSON], written)]
        if self._reads([TAGGED_JSON], written):  # the model may know a form that its template does not write
            added = self._tokenizer.get_added_vocab()
            return [*own, *(field for field in LISTED_FORMATS if field.get("open") in added), TAGGED_JSON]
        found = listed or [one for one in probed_formats(written[0]) if self._reads([one, TAGGED_JSON], written)][:1]
        return [*found, TAGGED_JSON] if found else []

    @cached_property
    def json_call_start(self) -> tuple[list[int], str]:
        """The tokens before the JSON object of a tool call, and the key of its arguments. A template that does not
        write calls as such objects gets the most common format."""
        written = self._with_tools.written_calls(1).lstrip()
        if found := re.search(rf'\{{"name": "{PROBE_CALL["name"]}", "(\w+)":', written):
            return self._tokens.encode(written[: found.start()]).ids, found[1]
        return self._tokens.encode("<tool_call>\n").ids, "arguments"

    @cached_property
    def _hidden(self) -> frozenset[int]:
        added = self._tokenizer.added_tokens_decoder.items()
        return self._stops | {index for index, token in added if self._tokens.control.fullmatch(token.content)}

    @cached_property
    def _thought_tags(self) -> list[ThoughtTags]:
        return [*dict.fromkeys(self._plain.traits.thought_tags + self._with_tools.traits.thought_tags)]

    @cached_property
    def _own_fields(self) -> dict[str, Field]:
        return dict((getattr(self._tokenizer, "response_template", None) or {}).get("fields", {}))

    @cached_property
    def _own_thought(self) -> list[Field]:
        return [field for key, field in self._own_fields.items() if key in REASONING_KEYS and self._spares_text(field)]

    @cached_property
    def _markup(self) -> list[Field]:
        content = self._own_fields.get("content", {})
        own = [content[key] for key in ("open_pattern", "close_pattern") if content.get(key)]
        own += [re.escape(content[key]) for key in ("open", "close") if isinstance(content.get(key), str)]
        probed = dict.fromkeys(self._plain.patterns + self._with_tools.patterns)
        return [*map(_skipping, probed), *filter(self._spares_text, map(_skipping, own))]

    def _fields(self, call_formats: list[Field]) -> dict[str, Field]:
        """Of two fields that match the same text, transformers takes the one whose name sorts first."""
        thoughts = [self._thought_field(tags, call_formats) for tags in self._thought_tags] + self._own_thought
        kinds = [(_THOUGHT, thoughts), (_CALL, call_formats), (_MARKUP, self._markup)]
        ranked = [(kind, field) for kind, fields in kinds for field in fields]
        return {f"{rank:02} {kind}": field for rank, (kind, field) in enumerate(ranked)}

    def _thought_field(self, tags: ThoughtTags, call_formats: list[Field]) -> Field:
        """A thought begins the reply or follows a call. One that a control token opens can stand anywhere."""
        call_ends = [re.escape(one["close"]) for one in call_formats if isinstance(one.get("close"), str)]
        place = "" if self._tokens.control.search(tags.start) else rf"(?<={'|'.join([r'\A', *call_ends])})"
        return {"open_pattern": rf"{place}\s*{re.escape(tags.start)}", "close": tags.end}

    def _read(self, text: str, fields: dict[str, Field], tools: Any, *, is_final: bool) -> ParsedReply | None:
        """None if a field cannot read its text."""
        texts = dict.fromkeys(("content", _THOUGHT, _MARKUP, _CALL), "")
        calls = []
        try:
            template = {"start_anchor_pattern": r"\A", "fields": {"content": {}, **fields}}
            parser = ResponseParser(template, prefix="", tools=tools)
            for event in parser.feed(text) + (parser.finalize()[1] if is_final else []):
                kind = event["field"].split()[-1]
                if event["type"] == "region_chunk":
                    texts[kind] += event["text"]
                elif event["type"] == "region_close" and kind == _CALL and is_final:
                    calls += calls_in(event["value"], tools)
        except _MALFORMED:
            return None
        return ParsedReply(self._clean(texts["content"]), self._clean(texts[_THOUGHT]).strip(), calls)

    def _reads(self, formats: list[Field], written: list[str]) -> bool:
        """Whether these formats read the texts of one call and of two."""
        replies = (self._read(text, self._fields(formats), PROBE_TOOLS, is_final=True) for text in written)
        return all(
            reply is not None and not reply.content.strip() and reply.calls == [PROBE_CALL] * count
            for count, reply in enumerate(replies, 1)
        )

    def _spares_text(self, field: Field) -> bool:
        """Some published fields take ordinary text for a call, or hold it back in case a thought ends later."""
        return self._read(_ORDINARY_TEXT, {_MARKUP: field}, None, is_final=False) == (_ORDINARY_TEXT, "", [])

    def _continuation(self, prompt: Sequence[int], ids: Sequence[int]) -> tuple[str, str]:
        """The end of the prompt and the reply. They are decoded together, since SentencePiece drops the space in front
        of the first token. A control token that the model has only spelled gets a `BREAK`, and so stays text."""
        end = list(prompt[-PROMPT_END_TOKENS:])
        ids = self._until_stop(ids)
        before = self._decode(end)
        text = self._decode(end + ids)[len(before) :]
        places = [place for place, token in enumerate(ids, 1) if token in self._hidden]
        control = self._tokens.control
        escape = self._tokens.escape
        if len(control.findall(text)) > len(places):
            ends = {len(self._decode(end + ids[:place])) - len(before) for place in places}
            text = control.sub(lambda found: found[0] if found.end() in ends else escape(found[0]), text)
        return before, text

    def _until_stop(self, ids: Sequence[int]) -> list[int]:
        return list(takewhile(lambda token: token not in self._stops, ids))

    def _clean(self, text: str) -> str:
        return self._tokens.control.sub("", text).replace(BREAK, "")

    def _decode(self, ids: Sequence[int]) -> str:
        return str(self._tokenizer.decode(list(ids)))


def _skipping(pattern: str) -> Field:
    """A field without a body. It must move on from where the search began, or the parser would find it forever."""
    return {"open_pattern": rf"(?:{pattern})(?<!\G)", "close_pattern": ""}


def reply_parser(tokenizer: PreTrainedTokenizerBase) -> ReplyParser:
    """The parser for the tokenizer's current templates."""
    return _parser_of(tokenizer, str(tokenizer.chat_template))


@lru_cache(maxsize=2)  # a comparison has two models
def _parser_of(tokenizer: PreTrainedTokenizerBase, templates: str) -> ReplyParser:
    return ReplyParser(tokenizer)

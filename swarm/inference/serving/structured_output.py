"""Restricts an answer to a JSON schema or to a tool call. llguidance computes which tokens can come next."""

import json
from collections.abc import Sequence
from functools import cache, cached_property
from typing import Any

import llguidance
import llguidance.hf
import torch

from swarm.data.replies.reply_parser import ParsedReply, ReplyParser
from swarm.errors import one_line
from swarm.inference.opened_model import OpenedModel
from swarm.inference.serving.schemas import ChatRequest, RequestError

_JSON_STYLE = {"whitespace_flexible": False, "item_separator": ", ?", "key_separator": ": ?", "coerce_one_of": True}
"""With free whitespace, a small model can fill its whole answer with it"""
_ESCAPES = {"json_allow_general_unicode_escapes": True}
"""By default, only control characters can be escaped, but json.dumps escapes all letters outside ASCII"""
_NO_PARAMETERS = {"type": "object", "additionalProperties": False}


class GrammarVocabulary:
    """A model's tokenizer in llguidance's form. It is built on first use, since that takes about a second."""

    def __init__(self, target: OpenedModel) -> None:
        self._target = target

    @cached_property
    def tokenizer(self) -> llguidance.LLTokenizer:
        prompt_format = self._target.prompt_format
        original: Any = self._target.tokenizer
        end = prompt_format.end if prompt_format.end_of_turn is None else prompt_format.end_of_turn
        try:
            return llguidance.hf.from_tokenizer(original, eos_token=end)
        except ValueError as error:
            raise RequestError(f"this model's tokenizer cannot give structured output: {one_line(error)}") from None


class StructuredAnswer:
    """The grammar of one request, and the answer's position in it. All methods raise RequestError."""

    def __init__(self, request: ChatRequest, vocabulary: GrammarVocabulary, parser: ReplyParser) -> None:
        self._tokenizer = vocabulary.tokenizer
        self._param = "tools" if request.forces_call else "response_format"
        self._opening: list[int] = []
        self._names: dict[str, str] = {}
        """The name of each tool, by the text of a call up to its arguments"""
        choices = []
        if not request.forces_call:
            wanted = request.response_format.json_schema
            choices.append(_json_rule(wanted.definition, is_strict=bool(wanted.strict)))
        for function in request.callable_functions:
            self._opening, arguments_key = parser.json_call_start
            head = f'{{"name": {json.dumps(function["name"], ensure_ascii=False)}, "{arguments_key}": '
            self._names[head] = function["name"]
            opening = " ".join(f"<[{token}]>" for token in self._opening)
            parameters = {"type": "object", **(function.get("parameters") or _NO_PARAMETERS)}
            arguments = _json_rule(parameters, is_strict=bool(function.get("strict")))
            choices.append(f'{opening} {json.dumps(head)} {arguments} "}}"')
        grammar = llguidance.LLMatcher.grammar_from_lark(f"start: {' | '.join(choices)}")
        self._matcher = llguidance.LLMatcher(self._tokenizer, grammar, log_level=0)
        self._check()

    def restrict(self, logits: torch.Tensor) -> torch.Tensor:
        """The logits [vocabulary], with minus infinity for the tokens that cannot come next."""
        allowed = torch.frombuffer(bytearray(self._matcher.compute_logit_bias()), dtype=torch.uint8)
        self._check()
        return logits[: len(allowed)].masked_fill(allowed[: len(logits)].to(logits.device) == 0, -torch.inf)

    def advance(self, token: int) -> None:
        self._matcher.consume_token(token)
        self._check()

    def parse(self, ids: Sequence[int], *, is_final: bool) -> ParsedReply:
        """The reply so far. One that may be a call is empty until it is final, and a truncated call stays text."""
        if self._names and not is_final:
            return ParsedReply("")
        has_opening = list(ids[: len(self._opening)]) == self._opening
        text = self._tokenizer.decode_str(list(ids[len(self._opening) if has_opening else 0 :]))
        for head, name in self._names.items():
            if has_opening and text.startswith(head) and self._matcher.is_accepting():
                return ParsedReply("", calls=[{"name": name, "arguments": text[len(head) : -1]}])
        return ParsedReply(text)

    def _check(self) -> None:
        if self._matcher.is_error():
            reason = self._matcher.get_error().partition("\n")[0][:300]
            raise RequestError(f"the JSON schema cannot be enforced: {reason}", param=self._param)


def _json_rule(schema: dict[str, Any], *, is_strict: bool) -> str:
    """A strict schema is refused if llguidance cannot enforce one of its keywords."""
    options = _JSON_STYLE | _supported_escapes() | {"lenient": not is_strict}
    return "%json " + json.dumps(schema | {"x-guidance": options})


@cache
def _supported_escapes() -> dict[str, bool]:
    """The newest llguidance that has wheels for an old glibc refuses this option."""
    error = llguidance.LLMatcher.validate_grammar("start: %json " + json.dumps({"x-guidance": _ESCAPES}))
    return {} if error else _ESCAPES

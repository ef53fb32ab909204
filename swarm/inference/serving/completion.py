"""Generates the answer to one request of `swarm serve`, in pieces of text that are final once they are yielded."""

import dataclasses
import json
import secrets
from collections.abc import Iterator
from typing import Any

import torch
from transformers import RepetitionPenaltyLogitsProcessor

from swarm.checkpoint.scores.scorecard import prefers_greedy
from swarm.data.replies.reply_parser import ParsedReply
from swarm.data.text.stop_tokens import read_model_settings
from swarm.inference.generation import generate_tokens, ids_to_text, make_token_sampler
from swarm.inference.opened_model import OpenedModel
from swarm.inference.serving.prompts import PromptEncoder
from swarm.inference.serving.schemas import ChatRequest, CompletionRequest
from swarm.inference.serving.structured_output import StructuredAnswer

NEUTRAL_SAMPLING = {"temperature": 1.0, "top_k": 0, "top_p": 1.0, "min_p": 0.0}

Delta = dict[str, Any]
"""What a message gains: `content`, `reasoning_content` or `tool_calls`"""


def default_sampling(target: OpenedModel) -> dict[str, Any]:
    """The model's own sampling settings, for requests that have none."""
    own = read_model_settings(target.tokenizer, "generation_config.json")
    own |= {"temperature": 0.0} if prefers_greedy(target.scorecard) else {}
    return NEUTRAL_SAMPLING | {name: own[name] for name in NEUTRAL_SAMPLING if own.get(name) is not None}


class ServedAnswer:
    """The answer to one request.

    `defaults`: from `default_sampling`. Raises RequestError for an unusable prompt or schema."""

    def __init__(
        self, encoder: PromptEncoder, request: ChatRequest | CompletionRequest, defaults: dict[str, Any]
    ) -> None:
        self._target = encoder.target
        self._parser = encoder.parser
        self._request = request
        self._format = dataclasses.replace(self._target.prompt_format, sequence_length=encoder.context_length)
        self._prompt = encoder.encode(request)
        self._structure = None
        if isinstance(request, ChatRequest) and request.is_structured:
            self._structure = StructuredAnswer(request, encoder.vocabulary, encoder.parser)
        sampling = defaults | request.model_dump(include=set(defaults), exclude_none=True)
        room = encoder.room_after(self._prompt)
        self._max_tokens = min(request.max_completion_tokens or request.max_tokens or room, room)
        seed = secrets.randbits(63) if request.seed is None else request.seed
        self._sample = make_token_sampler(self._format, **sampling, seed=seed)
        self._ids: list[int] = []
        self.finish_reason = "stop"

    @property
    def usage(self) -> dict[str, int]:
        prompt = len(self._prompt)
        answer = len(self._ids)
        return {"prompt_tokens": prompt, "completion_tokens": answer, "total_tokens": prompt + answer}

    def pieces(self) -> Iterator[Delta]:
        """What is new after each token. It is empty while a character, a tag or a stop string may be incomplete."""
        sent = {"reasoning_content": 0, "content": 0}
        for reply in self._replies():
            delta: Delta = {}
            for key, text in (("reasoning_content", reply.thought), ("content", reply.content)):
                if len(text) > sent[key]:
                    delta[key], sent[key] = text[sent[key] :], len(text)
            if reply.calls:
                delta["tool_calls"] = [_tool_call(index, call) for index, call in enumerate(reply.calls)]
            yield delta

    def _replies(self) -> Iterator[ParsedReply]:
        """The part of the reply that is final after each token, and then all of it."""
        final = 0
        stops = self._request.stop
        for token in generate_tokens(
            self._target.model, self._prompt, self._format, choose=self._choose, max_tokens=self._max_tokens
        ):
            self._ids.append(token)
            if self._structure is not None:
                self._structure.advance(token)
            reply = self._parse(is_final=False)
            if any(stop in reply.content for stop in stops):
                break
            whole = reply.content.rstrip("\ufffd")
            while final < len(whole) and not any(stop.startswith(whole[final:]) for stop in stops):
                final += 1
            yield ParsedReply(whole[:final], reply.thought.rstrip("\ufffd"))
        reply = self._parse(is_final=True)
        end = min((reply.content.index(stop) for stop in stops if stop in reply.content), default=None)
        if end is None and len(self._ids) == self._max_tokens:
            self.finish_reason = "length"
        elif reply.calls:
            self.finish_reason = "tool_calls"
        yield reply._replace(content=reply.content[:end])

    def _parse(self, *, is_final: bool) -> ParsedReply:
        if self._structure is not None:
            return self._structure.parse(self._ids, is_final=is_final)
        tokenizer = self._target.tokenizer
        request = self._request
        if isinstance(request, CompletionRequest):
            before = self._prompt[-8:]  # SentencePiece drops the space in front of the first token that it decodes
            return ParsedReply(ids_to_text(tokenizer, before + self._ids)[len(ids_to_text(tokenizer, before)) :])
        text, thought, calls = self._parser.parse(
            self._prompt, self._ids, is_final=is_final, tools=request.offered_tools
        )
        text = text if request.continue_final_message else text.lstrip()  # some templates write a space before it
        return ParsedReply(text, thought, calls if request.parallel_tool_calls else calls[:1])

    def _choose(self, logits: torch.Tensor) -> int:
        request = self._request
        if self._structure is not None:
            logits = self._structure.restrict(logits)
        scores: Any = logits[None, : self._format.num_tokens]
        seen: Any = torch.tensor([self._prompt + self._ids], dtype=torch.long)
        if request.repetition_penalty != 1:
            scores = RepetitionPenaltyLogitsProcessor(request.repetition_penalty)(seen, scores)
        if request.presence_penalty or request.frequency_penalty:
            counts = torch.bincount(seen[0, len(self._prompt) :], minlength=scores.shape[1])
            scores = scores - request.frequency_penalty * counts - request.presence_penalty * (counts > 0)
        return self._sample(scores[0])


def _tool_call(index: int, call: dict[str, Any]) -> dict[str, Any]:
    arguments = call["arguments"]
    text = arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
    function = {"name": call["name"], "arguments": text}
    return {"index": index, "id": f"call_{secrets.token_hex(12)}", "type": "function", "function": function}

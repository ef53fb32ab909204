"""Generates the answer to one request of `swarm serve`, in pieces of text that are final once they are yielded."""

from __future__ import annotations

import dataclasses
import secrets
from collections.abc import Iterator

import torch
from jinja2 import TemplateError
from transformers import TopPLogitsWarper

from swarm.errors import ConfigError, one_line
from swarm.inference.conversation import chat_prompt_ids
from swarm.inference.generation import generate_tokens, ids_to_text, make_token_sampler, text_to_ids
from swarm.inference.opened_model import OpenedModel
from swarm.inference.serving.schemas import ChatRequest, CompletionRequest, RequestError

GREEDY_BELOW = 1e-5
"""Dividing logits by a lower temperature could overflow"""


class ServedAnswer:
    def __init__(self, target: OpenedModel, request: ChatRequest | CompletionRequest, *, context_length: int) -> None:
        """Raises RequestError if the prompt cannot be rendered, or leaves no room for an answer."""
        self._target, self._request = target, request
        self._format = dataclasses.replace(target.prompt_format, sequence_length=context_length)
        self._prompt = _prompt_ids(target, request)
        room = context_length - len(self._format.leading_ids) - max(1, len(self._prompt))
        if room < 1:
            raise RequestError(
                f"the prompt has {len(self._prompt):,} tokens, and the maximum context length is {context_length:,}:"
                " shorten it",
                param="messages" if isinstance(request, ChatRequest) else "prompt",
                code="context_length_exceeded",
            )
        self._max_tokens = min(request.max_completion_tokens or request.max_tokens or room, room)
        self._sample = make_token_sampler(
            self._format,
            temperature=0 if request.temperature < GREEDY_BELOW else request.temperature,
            seed=secrets.randbits(63) if request.seed is None else request.seed,
        )
        self._ids: list[int] = []
        self.finish_reason = "stop"

    @property
    def usage(self) -> dict[str, int]:
        prompt, answer = len(self._prompt), len(self._ids)
        return {"prompt_tokens": prompt, "completion_tokens": answer, "total_tokens": prompt + answer}

    def pieces(self) -> Iterator[str]:
        """The new text after each token. It is empty while a character or a stop string may be incomplete."""
        text, sent, stops = "", 0, self._request.stop
        for token in generate_tokens(
            self._target.model, self._prompt, self._format, choose=self._choose, max_tokens=self._max_tokens
        ):
            self._ids.append(token)
            text = self._text()
            if ends := [text.index(stop) for stop in stops if stop in text]:
                yield text[sent : min(ends)]
                return
            whole = text.rstrip("\ufffd")
            final = next(
                (at for at in range(sent, len(whole)) if any(stop.startswith(whole[at:]) for stop in stops)), len(whole)
            )
            yield text[sent:final]
            sent = max(sent, final)
        if len(self._ids) == self._max_tokens:
            self.finish_reason = "length"
        yield text[sent:]

    def _text(self) -> str:
        tokenizer = self._target.tokenizer
        if isinstance(self._request, ChatRequest):
            return ids_to_text(tokenizer, self._ids).lstrip()  # some templates write a space before an answer
        before = self._prompt[-8:]  # SentencePiece drops the space in front of the first token that it decodes
        return ids_to_text(tokenizer, before + self._ids)[len(ids_to_text(tokenizer, before)) :]

    def _choose(self, logits: torch.Tensor) -> int:
        request, scores = self._request, logits[: self._format.num_tokens]
        if request.presence_penalty or request.frequency_penalty:
            counts = torch.bincount(torch.tensor(self._ids, dtype=torch.long), minlength=len(scores))
            scores = scores - request.frequency_penalty * counts - request.presence_penalty * (counts > 0)
        if request.top_p < 1 and request.temperature >= GREEDY_BELOW:
            nucleus = TopPLogitsWarper(request.top_p)(None, scores[None] / request.temperature)  # type: ignore[arg-type]
            scores = nucleus[0] * request.temperature
        return self._sample(scores)


def _prompt_ids(target: OpenedModel, request: ChatRequest | CompletionRequest) -> list[int]:
    if isinstance(request, CompletionRequest):
        return text_to_ids(target.tokenizer, request.prompt)
    if not target.tokenizer.chat_template:
        raise RequestError("this model has no chat template: use /v1/completions", param="messages")
    try:
        return chat_prompt_ids(target, [message.model_dump() for message in request.messages])
    except (TemplateError, ConfigError) as error:
        raise RequestError(f"the chat template refuses these messages: {one_line(error)}", param="messages") from None

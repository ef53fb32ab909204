"""Makes lm-evaluation-harness read a model's replies as swarm does. By itself it would score the tags of a thought as
the answer, and delete labels that are special tokens."""

import dataclasses
from collections.abc import Sequence
from typing import Any

from tqdm import tqdm
lazy from lm_eval.models.utils import normalize_gen_kwargs, postprocess_generated_text

from swarm.data.replies.reply_parser import reply_parser
from swarm.data.rewards.answers import THOUGHT_TOKENS
from swarm.data.text.stop_tokens import stop_ids


def with_parsed_replies(harness_model: Any, *, as_chat: bool) -> Any:
    """A subclass of the harness's `HFLM`. `as_chat`: its prompts are in the chat template."""

    class ParsedModel(harness_model):  # type: ignore[misc]
        _prompt: Sequence[int] = ()

        def loglikelihood(self, requests: list[Any], disable_tqdm: bool = False) -> Any:
            """An answer is scored where it stands in training: after an empty thought, or a header."""
            if as_chat:
                before_answer = reply_parser(self.tokenizer).before_answer
                requests = [_asking(one, one.args[0] + before_answer(one.args[0]), one.args[1]) for one in requests]
            return super().loglikelihood(requests, disable_tqdm)

        def generate_until(self, requests: list[Any], disable_tqdm: bool = False) -> Any:
            if not as_chat:
                return super().generate_until(requests, disable_tqdm)
            return [self._answer(request) for request in tqdm(requests, disable=disable_tqdm)]

        def tok_decode(self, tokens: Any, skip_special_tokens: bool = True) -> Any:
            if not skip_special_tokens:
                return super().tok_decode(tokens, skip_special_tokens)
            parser = reply_parser(self.tokenizer)
            return parser.answer(self._prompt, tokens) if as_chat else parser.text(tokens)

        def _answer(self, request: Any) -> str:
            """The task's stop strings and its length are meant for the answer, and not for the thought before it."""
            context, options = request.args[0], dict(normalize_gen_kwargs(request.args[1], self.max_gen_toks))
            self._prompt, until = self.tok_encode(context), options["until"]
            if reply_parser(self.tokenizer).may_think(self._prompt):
                room = self.max_length - len(self._prompt) - options["max_gen_toks"]
                options |= {"until": [], "max_gen_toks": options["max_gen_toks"] + min(THOUGHT_TOKENS, max(0, room))}
            options["eos_token_id"] = sorted(stop_ids(self.tokenizer))
            [answer] = super().generate_until([_asking(request, context, options)], disable_tqdm=True)
            return str(postprocess_generated_text(answer, until, None))

    return ParsedModel


def _asking(request: Any, *arguments: Any) -> Any:
    return dataclasses.replace(request, arguments=arguments)

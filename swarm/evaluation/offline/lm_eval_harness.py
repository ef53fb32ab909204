"""Runs tasks of lm-evaluation-harness on an export (`pip install "swarm-train[eval]"`).

The harness scores answers by their likelihood in one causal pass over prompt and answer. What a model has learned from
a prefix objective shows only when it writes its answers, as in RAFT (task_accuracy.py).
"""

import dataclasses
import importlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from tqdm import tqdm
lazy from lm_eval.models.utils import normalize_gen_kwargs, postprocess_generated_text

from swarm.data.replies.reply_parser import reply_parser
from swarm.data.rewards.answers import THOUGHT_TOKENS
from swarm.data.text.stop_tokens import stop_ids
from swarm.errors import ConfigError, one_line
from swarm.host.libraries.installation import install_command
from swarm.model.architecture import from_values, read_config


def run_lm_eval(
    folder: Path,
    tasks: Sequence[str],
    *,
    base: str | None = None,
    num_fewshot: int | None = None,
    limit: int | None = None,
    device: str = "cpu",
    as_chat: bool = False,
    system_prompt: str = "",
) -> dict[str, dict[str, float]]:
    """Run tasks of the harness on an export.

    Args:
        folder: The export.
        tasks: The harness's names of the tasks.
        base: The model to which the adapters in `folder` belong, if they do not name it.
        num_fewshot: The number of solved examples in a prompt. With None, each task has its own.
        limit: The most examples of each task.
        device: The device that computes.
        as_chat: Whether questions and few-shot examples are turns in the tokenizer's chat template.
        system_prompt: The system message of those chats.

    Returns:
        The values by task and metric, as the harness names them.

    Raises:
        ConfigError: The harness is not installed, does not know a task, or cannot run it.
    """
    try:
        harness: Any = importlib.import_module("lm_eval")
        model_class = with_parsed_replies(importlib.import_module("lm_eval.models.huggingface").HFLM, as_chat=as_chat)
    except ImportError as error:
        raise ConfigError(
            "tasks of lm-evaluation-harness cannot be run",
            why=str(error),
            do=f"install swarm-train[eval], or run: {install_command('lm_eval[hf]>=0.4.13')}",
        ) from None
    model_args: dict[str, Any] = {"pretrained": str(folder)}
    if base is not None:
        model_args = {"pretrained": base, "peft": str(folder), "tokenizer": str(folder)}
    if (weights := Path(model_args["pretrained"]).expanduser()).joinpath("config.json").is_file():
        model_args["config"] = from_values(read_config(weights))  # without the switches of another machine
    if device == "auto":  # the harness chooses no other accelerator by itself
        device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cpu":
        model_args["dtype"] = "float32"  # most CPUs are many times slower in 16 bits
    options: dict[str, Any] = {"num_fewshot": num_fewshot, "limit": limit}
    if as_chat:
        options.update(apply_chat_template=True, fewshot_as_multiturn=True, system_instruction=system_prompt or None)
    try:
        found = harness.simple_evaluate(model=model_class(**model_args, device=device), tasks=list(tasks), **options)
    except Exception as error:  # the code of hundreds of tasks may raise anything
        raise ConfigError(
            f"lm-evaluation-harness could not do {', '.join(tasks)}",
            why=one_line(error),
            do="check the names with `lm_eval ls tasks`, and that their data can be downloaded",
        ) from None
    results = (found or {}).get("results", {})
    return {
        str(task): {str(name): float(value) for name, value in metrics.items() if isinstance(value, (int, float))}
        for task, metrics in results.items()
    }


def with_parsed_replies(harness_model: Any, *, as_chat: bool) -> Any:
    """Make a subclass of the harness's `HFLM` that reads replies as swarm does.

    By itself, the harness would score the tags of a thought as the answer, and delete labels that are special tokens.
    With `as_chat`, the prompts are in the chat template.
    """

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
            context = request.args[0]
            options = dict(normalize_gen_kwargs(request.args[1], self.max_gen_toks))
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

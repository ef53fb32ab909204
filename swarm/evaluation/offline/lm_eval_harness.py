"""Runs tasks of lm-evaluation-harness on an export (`pip install "swarm-train[eval]"`).

The harness scores answers by their likelihood in one causal pass over prompt and answer. What a model has learned from
a prefix objective shows only when it writes its answers, as in RAFT (task_accuracy.py).
"""

import importlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from swarm.errors import ConfigError, one_line
from swarm.evaluation.offline.harness_replies import with_parsed_replies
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
    """Return the values by task and metric, as the harness names them. `limit`: number of examples of each task.
    `base`: the model to which the adapters in `folder` belong, if they do not name it. `as_chat`: questions and
    few-shot examples are turns in the tokenizer's chat template, after the `system_prompt`.

    Raises ConfigError if the harness is not installed, does not know a task, or cannot run it.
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

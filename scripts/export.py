#!/usr/bin/env python3
"""The command `swarm export`."""

import sys
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # for a Python outside of .venv

from swarm.cli.export import (
    SAMPLE_TOKENS,
    SHARD,
    evaluate_held_out,
    main,
    make_parser,
    quoted,
    reload,
    run,
    sample,
    size,
    write,
)
from swarm.cli.export import evaluate_export as evaluate
from swarm.config import RunConfig
from swarm.host.program import print_stderr as say
from swarm.host.program import start

# Earlier releases defined these names here, and programs import them.
__all__ = [
    "SAMPLE_TOKENS",
    "SHARD",
    "evaluate",
    "held_out_loss",
    "held_out_losses",
    "main",
    "make_parser",
    "overall",
    "quoted",
    "reload",
    "run",
    "sample",
    "say",
    "size",
    "write",
]


def held_out_loss(config: RunConfig, model: Any, tokenizer: Any) -> float:
    """Nats per token on text that no peer of the run trains on."""
    return overall(held_out_losses(config, model, tokenizer))


def held_out_losses(config: RunConfig, model: Any, tokenizer: Any) -> list[Any]:
    """The `Loss` of each source and objective."""
    from swarm.evaluation.held_out_evaluation import Loss  # imports torch, which --help should not wait for

    return [Loss(**one) for one in evaluate_held_out(config, model, tokenizer)["held_out"]]


def overall(losses: list[Any]) -> float:
    from swarm.evaluation import held_out_evaluation

    return float(held_out_evaluation.overall(losses)["nats_per_token"])


if __name__ == "__main__":
    start(main)

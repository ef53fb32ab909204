"""The default settings of a long run on all weights, for `swarm start` and for run files.

They describe one peer, and averaging/state/long_run.py scales them. `scripts/bench.py worth` measures the result.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

from swarm.config import SPOKEN_FORMATS, RunConfig
from swarm.config.formats import rules_of_format
from swarm.config.reader import load_yaml
from swarm.model.architecture import architecture
from swarm.model.skeleton import skeleton_from_config
from swarm.train.optim.step_size import default_step_rows

FEWEST_TOKENS = 1_000_000
"""A pretrained model is only fine-tuned unless the run has more tokens than this, and than the model has parameters"""
RATE_AT_WIDTH_1 = 0.034
EMBEDDING_RATE = 1.5
VECTOR_RATE = 0.25
"""Norms that move quickly oscillate when results arrive late"""
MUON_MOMENTUM = 0.9
"""The usual 0.95 delays a gradient by more than a round, which adds to the delays of results and of outer momentum"""
PRETRAINING_TOKENS_PER_PARAMETER = 20
"""A shorter run on trained weights has a lower learning rate, since it could not relearn what a high one destroys"""
DECAY_PER_RUN = 2.2
"""Learning rate times weight decay times steps, so that the weights decay equally in runs of any length"""
PRETRAINED_DECAY_PER_RUN = 0.14
"""Trained weights have to last, since the run may be too short to learn them again"""
PLATEAU = 0.4
SHORTEST_ROUND_STEPS = 13
"""For the same traffic, longer rounds cost less loss than one bit per value does"""
LONGEST_ROUND_STEPS = 30
USUAL_ROUNDS = 4000
OWN_METHOD_KEYS = frozenset(
    {
        "train.optimizer",
        "averaging.long_run",
        "averaging.mode",
        "averaging.outer_learning_rate",
        "averaging.outer_momentum",
        "averaging.whiten",
        "averaging.first_round_tokens",
    }
)
"""A user who sets one of these has chosen a method, which the defaults might not suit"""


def with_long_run_defaults(run: RunConfig, given: Collection[str], *, is_pretrained: bool) -> RunConfig:
    """`run` with the defaults of a long run if it is one. The keys in `given` keep their values."""
    if run.model.lora is not None or not rules_of_format(run.format).scales_long_runs:
        return run
    if not run.averaging.long_run and not OWN_METHOD_KEYS.isdisjoint(given):
        return run
    config = architecture(run)
    parameters = sum(one.numel() for one in skeleton_from_config(config).model.parameters())
    total = run.train.total_tokens
    if is_pretrained and total <= max(FEWEST_TOKENS, parameters) and not run.averaging.long_run:
        return run

    def fill(section: str, **values: Any) -> RunConfig:
        unset = {key: value for key, value in values.items() if f"{section}.{key}" not in given}
        return replace(run, **{section: replace(getattr(run, section), **unset)})

    width = config.get_text_config().hidden_size
    run = fill("train", batch_sequences=default_step_rows(run, width))
    step = run.train.batch_sequences * run.train.sequence_length
    rate = RATE_AT_WIDTH_1 / math.sqrt(width)
    if is_pretrained:
        rate *= math.sqrt(min(1.0, total / parameters / PRETRAINING_TOKENS_PER_PARAMETER))
    run = fill("train", learning_rate=float(f"{rate:.2g}"))
    decay_per_run = PRETRAINED_DECAY_PER_RUN if is_pretrained else DECAY_PER_RUN
    weight_decay = min(0.1, decay_per_run * step / total / run.train.learning_rate)
    run = fill(
        "train",
        optimizer="muon",
        betas=(0.8, 0.998),
        embedding_rate=EMBEDDING_RATE,
        vector_rate=VECTOR_RATE,
        weight_decay=float(f"{weight_decay:.2g}"),
        warmup_tokens=total * 3 // 100,
        plateau=PLATEAU,
        final_learning_rate=0.0,
        ramp_steps=5,
    )
    if run.train.optimizer == "muon":
        run = fill("train", muon_momentum=MUON_MOMENTUM)
    round_steps = min(max(total // step // USUAL_ROUNDS, SHORTEST_ROUND_STEPS), LONGEST_ROUND_STEPS)
    return fill(
        "averaging",
        long_run=True,
        # An adaptive run would take a round length that was meant for the whole swarm as that of one peer.
        adaptive=run.averaging.adaptive or "averaging.tokens_per_round" not in given,
        tokens_per_round=round_steps * step,
        bits=2,
        last_bits=2,
        error_feedback=1.0,
        fine_embeddings=False,
        warm_steps=0,
    )


def with_file_defaults(run: RunConfig, file: Path, number: int = SPOKEN_FORMATS[1]) -> RunConfig:
    """The same for a run of format `number` from a run file. A file that names its format is taken as written."""
    document = load_yaml(file)
    if "format" in document or (run.train.total_tokens <= FEWEST_TOKENS and not run.averaging.long_run):
        return run
    given = [f"{section}.{key}" for section in ("train", "averaging") for key in document.get(section) or ()]
    numbered = replace(run, format=number)
    filled = with_long_run_defaults(numbered, given, is_pretrained=bool(document["model"].get("source")))
    return filled if filled.averaging.long_run else run

"""Lets a member train on examples that are longer than the run's rows, whose length was chosen for the owner's text.

Such an example gets a row of its own (data/examples/row_packing.py). Rounds count only tokens, so this concerns no
other peer, and only the member needs the memory. Pipeline stages exchange rows of the run's length, and cannot do it.
"""

import contextlib
from collections.abc import Callable
from dataclasses import replace

from swarm.averaging.texts.plan import balances_texts
from swarm.config import RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.text_size import measure_longest
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.model.architecture import architecture, max_positions
from swarm.participant.text.own_text import has_own_text
from swarm.participant.text.training_text import vocabulary_of
from swarm.train.holding.plan.memory_planner import DoesNotFit, HoldingPlan

LENGTH_MARGIN = 1.3
"""Only the examples with the most bytes are tokenized. A limit that is too high only reserves memory"""
LONGEST_OWN_ROW = 32_768


def allows_long_rows(run: RunConfig, files: LocalFiles, peer_id: str) -> bool:
    """Whether this peer brings examples of its own that the run's settings were not chosen for."""
    if not (balances_texts(run) and has_own_text(run, files)):
        return False
    has_examples = any(source.format != "text" for source in run.named_sources().values())
    has_prefixes = any(phase.spec.has_prefix for phase in run.phases)
    return has_examples and not has_prefixes and run.access is not None and run.access.owner != peer_id


def longest_example(run: RunConfig, files: LocalFiles, base: str | None) -> int:
    """The tokens of the longest example in this peer's own files, as far as the model has positions for it.
    Files that cannot be read are reported when the text is opened."""
    own = files.local if isinstance(files, SharedFiles) else files
    assert own is not None
    tokenizer = load_tokenizer(run, rows=vocabulary_of(run), base=base)
    longest = 0
    for source in run.named_sources().values():
        with contextlib.suppress(ConfigError):
            longest = max(longest, measure_longest(source, tokenizer, own))
    if run.objective.samples_answers:
        longest += run.phases[0].max_answer_tokens
    return min(longest, _model_limit(run))


def plan_long_rows(plan: HoldingPlan, longest: int, plan_run: Callable[[RunConfig], HoldingPlan]) -> HoldingPlan:
    """Replace a plan for the whole model by one for examples of `longest` tokens, or for as many as fit into memory."""
    run = plan.planner.run
    length = min(round(LENGTH_MARGIN * longest), _model_limit(run))
    while length > run.train.sequence_length and plan.fragment_span == (0, run.fragments):
        with contextlib.suppress(ConfigError, DoesNotFit):
            longer = plan_run(replace(run, train=replace(run.train, sequence_length=length)))
            is_free = longer.planner.memory_mode == plan.planner.memory_mode
            fits = longer.fragment_span == plan.fragment_span and longer.memory_plan.fits
            if fits and (is_free or longest > plan.longest_row):
                return longer
        length = int(length / LENGTH_MARGIN)
    return plan


def describe_cut(plan: HoldingPlan, longest: int) -> str:
    """What a member can do about examples that are longer than its plan allows."""
    return (
        f"your examples have up to about {longest:,} tokens, and are cut to {plan.longest_row:,}. Longer rows need the "
        "whole model on this machine, and memory for them (--max-memory). Otherwise, ask the owner for a new run with "
        "a larger --sequence-length"
    )


def _model_limit(run: RunConfig) -> int:
    return min(max_positions(architecture(run)) or LONGEST_OWN_ROW, LONGEST_OWN_ROW)

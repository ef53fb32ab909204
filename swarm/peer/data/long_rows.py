"""Lets a peer train on examples that are longer than the run's rows, whose length suits most of the owner's text.

Such an example gets a row of its own (data/examples/row_packing.py). Rounds count only tokens, so this concerns no
other peer, and only this one needs the memory. Pipeline stages exchange rows of the run's length, and cannot do it.
Nor can the peers of a `sync` run, whose steps have a fixed size.
"""

import contextlib
from collections.abc import Callable
from dataclasses import replace

from swarm.config import RunConfig, SourceConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.text_size import longest_possible_row, measure_longest
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError, SwarmError
from swarm.peer.data.training_text import vocabulary_of
from swarm.train.memory.memory_planner import DoesNotFit, HoldingPlan

LENGTH_MARGIN = 1.3
"""Only some examples are tokenized. A limit that is too high only reserves memory"""


def example_sources(run: RunConfig) -> dict[str, SourceConfig]:
    """The sources whose examples can get rows of their own."""
    if run.averaging.method.is_exact:
        return {}
    return {name: one for name, one in run.sources.items() if one.format != "text" and not one.fill_rows}


def with_longest_examples(run: RunConfig, files: LocalFiles, base: str | None) -> RunConfig:
    """A new run that names the longest example of each source that all peers read. A peer plans its memory before it
    has that text."""
    sources = dict(run.sources)
    for name, source in example_sources(run).items():
        if run.share_text or source.hub is not None:
            longest = _measure(run, source, files, base)
            is_long = LENGTH_MARGIN * longest > run.train.sequence_length
            sources[name] = replace(source, longest_example=longest if is_long else 0)
    return replace(run, sources=sources)


def longest_example(run: RunConfig, files: LocalFiles | None, base: str | None) -> int:
    """The tokens of the longest example that this peer reads, as far as the model has positions for it.
    `files`: None if the peer has no text of its own."""
    own = files.local if isinstance(files, SharedFiles) else files
    longest = 0
    for source in example_sources(run).values():
        longest = max(longest, source.longest_example)
        if own is not None and source.hub is None:
            longest = max(longest, _measure(run, source, own, base))
    if longest and run.objective.samples_answers:
        longest += run.phases[0].max_answer_tokens
    return min(longest, longest_possible_row(run))


def _measure(run: RunConfig, source: SourceConfig, files: LocalFiles, base: str | None) -> int:
    tokenizer = load_tokenizer(run, rows=vocabulary_of(run), base=base)
    with contextlib.suppress(SwarmError):  # it is reported when the text is opened
        return measure_longest(source, tokenizer, files, longest_possible_row(run))
    return 0


def plan_long_rows(plan: HoldingPlan, longest: int, plan_run: Callable[[RunConfig], HoldingPlan]) -> HoldingPlan:
    """Replace a plan for the whole model by one for examples of `longest` tokens, or for as many as fit into memory."""
    run = plan.planner.run
    length = min(round(LENGTH_MARGIN * longest), longest_possible_row(run))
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
    """What a user can do about examples that are longer than the plan allows."""
    return (
        f"the examples have up to about {longest:,} tokens, and this peer's rows have {plan.longest_row:,}. Longer "
        "rows need the whole model on this machine, and memory for them (--max-memory), or a new run with a larger "
        "--sequence-length"
    )

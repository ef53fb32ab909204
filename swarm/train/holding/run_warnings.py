"""Warnings about a new run that is valid, but unlikely to do what its author intends."""

from __future__ import annotations

from collections.abc import Iterator

from swarm.config import RunConfig
from swarm.config.data import CHAT_FORMATS
from swarm.model.export.exported_run import run_of_model


def schedule_warnings(run: RunConfig) -> Iterator[str]:
    """Report a warm-up or a round that outlasts its phase."""
    lengths = run.phase_lengths()
    has_phases = len(lengths) > 1
    if run.train.warmup_tokens > lengths[0]:
        yield (
            f"the warm-up of {run.train.warmup_tokens:,} tokens outlasts {'phase 1' if has_phases else 'the run'} "
            f"({lengths[0]:,} tokens), which never reaches the full learning rate. "
            f"Set train.warmup_tokens to about {lengths[0] // 20:,}"
        )
    shortest = min(lengths)
    if has_phases and run.averaging.tokens_per_round > shortest:
        yield (
            f"a round of {run.averaging.tokens_per_round:,} tokens outlasts phase {lengths.index(shortest) + 1} "
            f"({shortest:,} tokens), so peers may never average during it. "
            f"Set averaging.tokens_per_round to {max(1, shortest // 4):,} or less"
        )


def prompt_format_warnings(run: RunConfig, folder: str | None) -> list[str]:
    """Report that the run makes a bidirectional model causal. `folder` has its weights, unless the hub does."""
    warnings: list[str] = []
    source = folder or run.model.source
    if source is None or run.objective.has_prefix:
        return warnings
    earlier = run_of_model(source, run.model.revision, warnings.append)
    if earlier is not None and earlier.objective.has_prefix:
        advice = f"To keep its format, use the objective {earlier.phases[-1].objective}"
        if any(one.format in CHAT_FORMATS for one in run.sources.values()):
            advice = "Chats are always causal. To keep its format, use rows with `inputs` and `targets`"
        warnings.append(f"this model reads its prompt in both directions, and this run makes it causal. {advice}")
    return warnings

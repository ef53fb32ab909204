"""What the start and `--check` say about a recipe: its form, the answers that it learns, and texts that it repeats."""

import contextlib
from collections.abc import Iterator

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.files.local_files import LocalFiles
from swarm.errors import SwarmError
from swarm.events import Check, Warning
from swarm.launch.recipe import LONG_FORM_TOKENS
from swarm.launch.source_samples import sample_rows
from swarm.units import format_count

COUNTED_ROWS = 64
SHORT_FORM = "short form: causal, without UL2, and mostly tasks"
LONG_FORM = "long form: UL2, and then tasks with bidirectional prompts"
UNTESTED = "It has not been trained at this length, so it is unknown whether it improves the answers"
TOO_SHORT = (
    "bidirectional prompts first make a model answer worse, and this run may end before it recovers. "
    f"The long form is meant for {format_count(LONG_FORM_TOKENS)} tokens or more"
)


def recipe_notes(run: RunConfig, files: LocalFiles) -> Iterator[Check | Warning]:
    text = LONG_FORM if run.objective.has_prefix else SHORT_FORM
    if any(source.fill_rows for source in run.sources.values()):
        with contextlib.suppress(SwarmError):  # opening the sources for training reports it
            text += f"; it learns about {format_count(count_answers(run, files))} answers"
    is_short = run.train.total_tokens < LONG_FORM_TOKENS
    if run.objective.has_prefix and not is_short:
        text += f". {UNTESTED}"
    yield Check("recipe", text, 0.0)
    if run.objective.has_prefix and is_short:
        yield Warning(TOO_SHORT)


def count_answers(run: RunConfig, files: LocalFiles) -> int:
    """An estimate of the answers that are targets in the whole run. Raises SwarmError."""
    total = 0.0
    for phase, tokens in zip(run.all_phases(), run.phase_lengths(), strict=True):
        target_share = 0.5 if phase.spec.has_prefix else 1.0  # a prefix ends at a random place
        for name, share in phase.mixture.items():
            if run.sources[name].fill_rows:
                batch = sample_rows(run, name, "answers", COUNTED_ROWS, files)
                total += target_share * share * tokens * _answers_in(batch) / batch.numel()
    return round(total)


def _answers_in(batch: Batch) -> int:
    """Each answer has a segment that begins with its question."""
    return sum(0 < -prefix < length for row in batch.segments or () for prefix, length in row)

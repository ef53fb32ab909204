"""Refuses a new run whose validation data would spoil its scores or take most of its examples."""

import contextlib
from collections.abc import Iterator
from itertools import islice

from swarm.config import RunConfig, SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.held_out_split import MOSTLY_TRAINED, UNEVEN_ROWS, HeldOutRule
from swarm.data.sources.shards import find_shards
from swarm.errors import ConfigError

COMPARED_CHARS = 2**25
"""This much of the training text is compared with the validation files."""
PROBED_ROWS = 1_000
"""All examples are read only if most of these are held out."""


def check_split(run: RunConfig, files: LocalFiles) -> None:
    """Refuse validation data that overlaps most of the training data. Raises ConfigError. Files that cannot be read are
    reported when the text is opened."""
    for source in run.named_sources().values():
        is_trained = is_held_out = False
        with contextlib.suppress(ConfigError):
            if source.hub is None and (source.format == "text" or source.documents):
                is_trained = _is_validation_trained(source, files)
            elif source.hub is None and not source.streaming:
                is_held_out = _are_most_held_out(source, files)
        if is_trained:
            raise ConfigError(
                MOSTLY_TRAINED,
                why="its scores would show what the model has memorized, and call that an improvement",
                do="name other text with --eval-data. Without validation files, a part of the text is held out",
            )
        if is_held_out:
            raise ConfigError(
                "most examples would not be trained on",
                why="they have the same prompt as a row of the validation data",
                do="put a few rows with other prompts into a file, and name it with --eval-data",
            )


def _samples(source: SourceConfig, files: LocalFiles) -> Iterator[Sample]:
    return (sample for shard in find_shards(source, files=files) for sample in shard.samples() if sample.text)


def _is_validation_trained(source: SourceConfig, files: LocalFiles) -> bool:
    warnings: list[str] = []
    rule = HeldOutRule.of(source, files=files, warn=warnings.append)
    chars = 0
    for sample in _samples(source, files) if rule.eval_shards else ():
        rule.pieces(sample)
        chars += len(sample.text)
        if chars > COMPARED_CHARS:
            break
    return any(MOSTLY_TRAINED in warning for warning in warnings)


def _are_most_held_out(source: SourceConfig, files: LocalFiles) -> bool:
    """Whether most examples would be held out. That is not so if all have the same prompt, since the run then holds out
    none."""
    sides = map(HeldOutRule.of(source, files=files).excludes, _samples(source, files))
    held = list(islice(sides, PROBED_ROWS))
    if sum(held) > len(held) / 2:
        held.extend(sides)
    return max(UNEVEN_ROWS, len(held) / 2) < sum(held) < len(held)

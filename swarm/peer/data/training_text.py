"""The text that a peer trains on: one packed stream, or a mixture of sources."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from swarm.config import RunConfig
from swarm.data.base.text_stream import TextStream
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.division import Division
from swarm.data.stream.concatenated_stream import open_data
from swarm.data.stream.mixture import open_mixture
from swarm.data.text.tokenizer import training_tokenizer
from swarm.errors import StateError
from swarm.model.architecture import architecture
from swarm.train.held_model import check_model


def open_text(
    run: RunConfig,
    *,
    reader: str,
    saved: dict[str, Any],
    cache: Path,
    swarm_tokens: Callable[[], int],
    warn: Callable[[str], None],
    files: LocalFiles,
    base: str | None = None,
    division: Division | None = None,
    longest_row: int = 0,
) -> TextStream:
    """Open the run's text at the position `saved` in a checkpoint, or at its beginning where that position belongs to
    another text. Raises ConfigError.

    `reader`: the peer's id; without a `division`, it seeds the order. `swarm_tokens()` decides on the run's phase.
    `files`: those of this machine that the run may read; `base`: where it has the run's frozen model.
    `longest_row`: as in `make_example_maker`.
    """
    rows = vocabulary_of(run)
    tokenizer = training_tokenizer(run, rows=rows, base=base)
    if not run.is_mixture:
        is_resumed = bool(saved) and "opening" not in saved
        stream = open_data(
            run, tokenizer, reader=reader, is_resumed=is_resumed, cache=cache, files=files, warn=warn, division=division
        )
        restore_position(stream, saved, warn)
        return stream
    mixture = open_mixture(
        run,
        tokenizer,
        vocabulary=rows,
        reader=reader,
        swarm_tokens=swarm_tokens,
        warn=warn,
        cache=cache,
        files=files,
        division=division,
        longest_row=longest_row,
    )
    restore_position(mixture, saved, warn)
    mixture.start()
    return mixture


def vocabulary_of(run: RunConfig) -> int:
    """The size of the vocabulary of the run's model. Raises ConfigError for a model that cannot be trained."""
    check_model(run)
    return int(architecture(run).get_text_config().vocab_size)


def restore_position(stream: TextStream, saved: dict[str, Any], warn: Callable[[str], None]) -> None:
    try:
        if saved:
            stream.load_state(saved)
    except StateError:
        warn("the stored position does not fit this text, so a new pass over it begins, and some rows are repeated")

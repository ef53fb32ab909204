"""Looks at each source of a run by itself, before the run starts."""

import contextlib
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from swarm.config import PhaseConfig, RunConfig
from swarm.data.base.batch import Batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.text_size import TextSize, longest_possible_row, measure_text
from swarm.data.stream.row_source import check_hub_sources
from swarm.data.text.tokenizer import trained_tokenizer
from swarm.peer.data.long_rows import example_sources
from swarm.peer.data.training_text import open_text


def source_sizes(run: RunConfig, files: LocalFiles, *, with_hub: bool = False) -> dict[str, TextSize]:
    """Measure the text of each source. A source on the hub has the size 0, unless it is the only one and `with_hub` is
    set. Raises SwarmError."""
    tokenizer = trained_tokenizer(run)
    if len(run.sources) <= 1:
        return dict.fromkeys(run.named_sources(), measure_text(run, tokenizer, files, with_hub=with_hub))
    phases = [] if run.objective.is_supervised else [replace(run.phases[-1], mixture={})]
    return {
        name: measure_text(replace(run, sources={name: source}, phases=phases), tokenizer, files)
        for name, source in run.sources.items()
    }


def first_rows(run: RunConfig, count: int, files: LocalFiles, warn: Callable[[str], None]) -> Batch:
    """Rows as the run begins with them, at a peer that has the memory for its longest examples. Raises SwarmError."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as cache:  # Windows keeps open files
        stream = open_text(
            run,
            reader="preview",
            saved={},
            cache=Path(cache),
            swarm_tokens=lambda: 0,
            warn=warn,
            files=files,
            longest_row=longest_possible_row(run) if example_sources(run) else 0,
        )
        with contextlib.closing(stream):
            return stream.next_batch(count)


def sample_rows(
    run: RunConfig,
    name: str,
    objective: str,
    count: int,
    files: LocalFiles,
    warn: Callable[[str], None] = lambda text: None,
) -> Batch:
    """Rows of one source with one objective. Raises SwarmError."""
    alone = run.with_sources({name: run.named_sources()[name]}, phases=[PhaseConfig(objective=objective)])
    check_hub_sources(alone, files)  # a stream would wait for the hub
    return first_rows(alone, count, files, warn)

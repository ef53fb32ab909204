"""Opens the stream of a peer in a run with shared text."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from swarm.config import RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.division import Division
from swarm.data.stream.mixture import open_mixture
from swarm.data.text.tokenizer import training_tokenizer
from swarm.peer.data.training_text import restore_position, vocabulary_of
from swarm.shared_data.shared_stream import ReadingReports, SharedStream, TextRows


def open_shared_stream(
    run: RunConfig,
    store: ChunkStore,
    *,
    own: ChunkStore | None,
    others: Callable[[], Mapping[str, ReadingReports]],
    reader: str,
    saved: dict[str, Any],
    cache: Path,
    swarm_tokens: Callable[[], int],
    warn: Callable[[str], None],
    files: LocalFiles,
    base: str | None = None,
    division: Division | None = None,
    longest_row: int = 0,
) -> SharedStream:
    """Open the stream of a run with shared text, whose chunks are in `store`. `own` and `others`: as in
    `SharedStream`."""
    rows = vocabulary_of(run)
    tokenizer = training_tokenizer(run, rows=rows, base=base)
    unshared = open_mixture(
        run,
        tokenizer,
        vocabulary=rows,
        reader=reader,
        swarm_tokens=swarm_tokens,
        warn=warn,
        cache=cache,
        files=files,
        without=store.manifest.sources,
        division=division,
        longest_row=longest_row,
    )
    own_rows = None
    if own is not None:
        own_rows = TextRows(run, own, tokenizer, vocabulary=rows, warn=warn, longest_row=longest_row)
    stream = SharedStream(
        TextRows(run, store, tokenizer, vocabulary=rows, warn=warn, longest_row=longest_row),
        reader=reader,
        others=others,
        swarm_tokens=swarm_tokens,
        unshared=unshared,
        own=own_rows,
    )
    restore_position(stream, saved, warn)
    unshared.start()
    stream.start()
    return stream

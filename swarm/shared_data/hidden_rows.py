"""At the owner: takes what the files hide, and access tokens, out of the shared text of a stored run.

The owner's chunks become cleaned copies, which the other members fetch in place of theirs. Each sets its held-out
rows aside, and so keeps its curve. It is done once, so that a filter that is later set in a workbook removes no rows.
"""

from collections.abc import Callable

from swarm.checkpoint.amendment_file import load_amendment
from swarm.data.files.credentials import without_tokens
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.cleaned_chunks import ChunkCleaner
from swarm.data.sources.hidden_text import HiddenText
from swarm.home.run_store import RunStore
from swarm.shared_data.deleted_rows import DeletedRows


def remove_hidden_text(
    run_store: RunStore, store: ChunkStore, files: DeletedRows, cleaner: ChunkCleaner, warn: Callable[[str], None]
) -> None:
    """Take what the files hide out of the shared text. Raises HomeError, DiskFull and ConfigError."""
    if not (cleaner.may_have_hidden_text and cleaner.is_owner) or run_store.text_cleaned.exists():
        return
    if (shards := files.stored_shards()) is None:
        return
    if hidden := HiddenText(shards):
        warn(hidden.summary)
    if (amendment := load_amendment(run_store)) and amendment.changes.added_text:
        store.load_additions(amendment.changes.added_text.digest)
    for chunk in store.chunks.values():
        samples = store.peek(chunk) or []
        kept = [without_tokens(hidden.shown(sample)) for sample in samples]
        if kept != samples:
            store.add(chunk, cleaner.cleaned(chunk, kept))
    run_store.text_cleaned.write_soon(b"")

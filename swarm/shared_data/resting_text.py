"""A peer outside its hours gives others the shared text from its disk, unless the owner withholds it."""

import asyncio

from swarm.checkpoint.amendment_file import is_text_withheld, load_amendment
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.cleaned_chunks import ChunkCleaner
from swarm.peer.hours.resting import RestingPeer
from swarm.peer.join.run_folder import noted_files
from swarm.shared_data.deleted_rows import DeletedRows
from swarm.shared_data.hidden_rows import remove_hidden_text
from swarm.shared_data.text_exchange import TEXT, TextObjectSource
from swarm.store.inputs import text_folder

WATCH_S = 2.0


def share_stored_text(resting: RestingPeer) -> None:
    """Share what this peer has of the run's text, if anything. Raises SwarmError."""
    run = resting.run
    store = resting.store
    chunks = ChunkStore.open(text_folder(store, run), run.text_digest)
    if chunks is None:
        return
    amendment = load_amendment(store)
    if amendment is not None and amendment.changes.added_text is not None:
        chunks.load_additions(amendment.changes.added_text.digest)
    cleaner = ChunkCleaner(run, resting.network.keypair)
    deleted = DeletedRows.of(run, store, noted_files(run, store), resting.network.keypair)
    checking = asyncio.Lock()

    async def is_withheld() -> bool:
        async with checking:  # A comparison can take minutes, and must not occupy all threads of the pool.
            if deleted is None:
                return await asyncio.to_thread(is_text_withheld, store)
            return await asyncio.to_thread(deleted.withhold_if_due)

    if deleted is not None:
        remove_hidden_text(store, chunks, deleted, cleaner, resting.bus.warn)
        resting.repeat(is_withheld, WATCH_S)  # Other members send the text until they hear of a deletion.
    resting.server.share(TEXT, TextObjectSource(chunks, cleaner, is_withheld))
    resting.num_chunks = chunks.num_present

"""An owner's peer that trains nothing: it keeps a spare copy of every fragment, and collects the result.

Its status is that of a trainer without fragments, marked `collects`, so the others send it amendments and results as
usual.
"""

import dataclasses
import threading
from collections.abc import Sequence

from swarm.averaging.averager import Averager
from swarm.averaging.context import RoundContext
from swarm.averaging.spares.serving import MAX_ROOM_BYTES
from swarm.averaging.state import outer_step
from swarm.averaging.state.layout import fragment_layout
from swarm.checkpoint.spare_disk import SpareDisk
from swarm.config import RunConfig
from swarm.home.run_store import RunStore
from swarm.model.specs import FragmentSpec
from swarm.peer.join.run_folder import needs_model_from_peers
from swarm.store import garbage
from swarm.store.checkpoints import add_checkpoint
from swarm.store.models import Wanted, newest_model
from swarm.store.references import NOT_HELD, describe


def is_needed_owner(run: RunConfig, peer_id: str) -> bool:
    """Whether the run needs more of this peer than a rendezvous."""
    is_owner = run.access is not None and run.access.owner == peer_id
    return is_owner and run.loop is None and (run.is_private or run.share_text or needs_model_from_peers(run, None))


class Collector:
    """The part of an owner that trains nothing. Its `averager` holds no fragment, and follows the rounds of all of them
    for the copies.

    On the network's event loop."""

    def __init__(self, context: RoundContext, fragments: Sequence[FragmentSpec], store: RunStore) -> None:
        layouts = {fragment.index: fragment_layout(fragment) for fragment in fragments}
        self._store = store
        self._wanted = Wanted(len(layouts))
        self._saving = threading.Lock()
        self._disk = SpareDisk(
            store,
            room_bytes=MAX_ROOM_BYTES,
            numels={index: layout.numel for index, layout in layouts.items()},
            num_buffers=outer_step.num_buffers(context.run),
            bus=context.bus,
        )
        # it has no history to compare with, so in an open run it follows the majority, as a newcomer does
        self.averager = Averager(dataclasses.replace(context, trusted=()), layouts, {}, {}, spare_store=self._disk)

    @classmethod
    async def create(cls, context: RoundContext, fragments: Sequence[FragmentSpec], store: RunStore) -> Collector:
        return cls(context, fragments, store)

    def restore(self) -> None:
        """Update the copies from the newest checkpoint, which may have come from the mailbox."""
        states = newest_model(self._store, self._wanted, with_copies=True).states
        for state in states:
            self._disk.keep(state)
        self.averager.keep_all_copies({state.fragment: state.tokens for state in states})

    def write_checkpoint(self) -> None:
        """List the copies in a checkpoint, for the mailbox and `swarm runs`. Raises HomeError and OSError."""
        store = self._store
        with self._saving:
            model = newest_model(store, self._wanted, with_copies=True)
            if model.has_copies:
                stream = model.checkpoint.manifest["stream"] if model.checkpoint else {}
                files = describe(model.states, self._wanted.num_fragments, stream=stream, notes=NOT_HELD)
                with garbage.open_objects(store).holding(model.states):
                    add_checkpoint(store, files)
                garbage.thin_out(store)

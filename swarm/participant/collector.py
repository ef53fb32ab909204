"""An owner's peer that trains nothing: it keeps a spare copy of every fragment, and collects the result.

Its status is that of a trainer without fragments, marked `collects`, so the others send it amendments and results as
usual.
"""

import contextlib
import dataclasses
import threading
from collections.abc import Sequence

from swarm.averaging.averager import Averager
from swarm.averaging.commits.context import Context
from swarm.averaging.spares.serving import MAX_ROOM_BYTES
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.config import RunConfig
from swarm.errors import HomeError
from swarm.events import Warning
from swarm.host.store.run_store import RunStore
from swarm.model.specs import FragmentSpec
from swarm.participant.entry.run_folder import needs_model_from_peers
from swarm.train.storage import checkpoint
from swarm.train.storage.autosave import thin_out
from swarm.train.storage.checkpoint import NOT_HELD, Checkpoint
from swarm.train.storage.spare_disk import SpareDisk, with_spares


def is_needed_owner(run: RunConfig, peer_id: str) -> bool:
    """Whether the run needs more of this peer than a rendezvous."""
    is_owner = run.access is not None and run.access.owner == peer_id
    return is_owner and run.loop is None and (run.is_private or run.share_text or needs_model_from_peers(run, None))


class Collector(Averager):
    def __init__(self, context: Context, fragments: Sequence[FragmentSpec], store: RunStore) -> None:
        """On the network's event loop."""
        layouts = {fragment.index: fragment_layout(fragment) for fragment in fragments}
        self._store = store
        self._numels = {index: layout.numel for index, layout in layouts.items()}
        self._num_buffers, self._saving = outer_step.num_buffers(context.run), threading.Lock()
        self._saved = Checkpoint([])
        self._disk = SpareDisk(
            store.spares,
            room_bytes=MAX_ROOM_BYTES,
            numels=self._numels,
            num_buffers=self._num_buffers,
            warn=lambda text: context.emit(Warning(text)),
        )
        # it has no history to compare with, so in an open run it follows the majority, as a newcomer does
        super().__init__(dataclasses.replace(context, trusted=()), layouts, {}, {}, spare_store=self._disk)
        assert self._spare_keeper is not None
        self._spare_keeper.keeps_all = True

    @classmethod
    async def create(cls, context: Context, fragments: Sequence[FragmentSpec], store: RunStore) -> Collector:
        return cls(context, fragments, store)

    def restore(self) -> None:
        """Update the copies from the newest checkpoint, which may have come from the mailbox."""
        self._saved = checkpoint.load_newest(
            self._store.checkpoints,
            numels=self._numels,
            num_fragments=len(self._numels),
            num_buffers=self._num_buffers,
        ) or Checkpoint([])
        tips = self._disk.tips()
        for state in self._newest_states():
            if state.fragment not in tips or tips[state.fragment].digest != state.digest:
                self._disk.write(state)
            self._token_counter.on_released(state.fragment, state.tokens)

    def write_checkpoint(self) -> None:
        """Save the copies as a checkpoint, for the mailbox and `swarm runs`. On a full disk the copies suffice."""
        with self._saving, contextlib.suppress(HomeError, OSError):
            states = self._newest_states()
            folder = self._store.checkpoints
            if [state.digest for state in states] != [state.digest for state in self._saved.states]:
                saved = Checkpoint(states, self._saved.stream, notes=NOT_HELD)
                checkpoint.write_checkpoint(folder, saved, num_fragments=len(self._numels), keep=None)
                self._saved = saved
                thin_out(folder)

    def _newest_states(self) -> list[GlobalState]:
        return with_spares(self._saved.states, self._store, numels=self._numels, num_buffers=self._num_buffers)

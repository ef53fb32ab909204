"""Loads and saves a peer's amendments, and reports them to the user."""

import asyncio
import math

from swarm.averaging.run_view import RunView
from swarm.averaging.state.control import NO_CHANGES, SAME_SCHEDULE, Amendment
from swarm.checkpoint.amendment_file import kept_states, load_amendment, save_if_newer
from swarm.checkpoint.state_io import StateReader
from swarm.errors import SwarmError
from swarm.events import Check, Warning
from swarm.home.run_store import RunStore
from swarm.store.models import Wanted, model_at

LOAD_AGAIN_S = 10.0


class AmendmentKeeper:
    """Loads, saves and reports the owner's amendments. It runs on the network's event loop."""

    def __init__(self, store: RunStore, view: RunView) -> None:
        self._store = store
        self._view = view
        self._context = view.context
        self._announced = NO_CHANGES
        self._problem = ""
        self._reported_rollback = 0
        self._load_at = -math.inf

    async def refresh(self) -> None:
        """Load what `swarm run` has written, and save what other peers have sent. Call it about once a second."""
        known = self._context.amendments
        try:
            stored = await asyncio.to_thread(load_amendment, self._store)
            if stored is not None:
                self._view.amendment_exchange.take(stored)
            newest = known.newest
            if newest is not None and newest.changes != self._announced:
                if (change := newest.changes.describe(self._announced)) != SAME_SCHEDULE or not newest.texts:
                    self._context.emit(Check("owner", f"changed the run: {change}", 0.0))
                self._announced = newest.changes
                self._load_at = -math.inf
            if newest is not None and (stored is None or stored.changes.number < newest.changes.number):
                await asyncio.to_thread(save_if_newer, self._store, newest)
            if newest is not None:
                await self._load_earlier_states(newest)
        except SwarmError as error:
            if str(error) != self._problem:
                self._problem = str(error)
                self._context.emit(Warning(f"an amendment to the run cannot be applied or saved: {error}"))

    async def _load_earlier_states(self, amendment: Amendment) -> None:
        """From this peer's checkpoints, if it has them. Raises StateError if one is damaged.

        They are needed again if this peer moves to a history that was not rolled back, as after a partition."""
        run = self._context.run
        known = self._context.amendments
        wanted = [state for state in self._view.states() if known.missing_digest(state)]
        if not wanted or (now := asyncio.get_running_loop().time()) < self._load_at:
            return
        self._load_at = now + LOAD_AGAIN_S
        paths = {one.tip.digest: one.path for one in await asyncio.to_thread(kept_states, self._store)}
        for state in wanted:
            if (path := paths.get(amendment.rollback_digests[state.fragment])) is None:
                self._report_missing(amendment)
                continue
            reader = StateReader({state.fragment: state.weights.numel()}, len(state.buffers), self._context.states)
            only = Wanted(run.fragments, [state.fragment], verify=reader.read)
            model = await asyncio.to_thread(model_at, self._store, path, only)
            known.add_earlier_states(reader.states(model))

    def _report_missing(self, amendment: Amendment) -> None:
        access = self._context.run.access
        changes = amendment.changes
        is_owner = access is not None and access.owner == self._context.keypair.peer_id
        if is_owner and changes.rollback_number != self._reported_rollback:
            self._reported_rollback = changes.rollback_number
            self._context.emit(
                Warning(
                    f"this peer has no checkpoint of version {changes.rollback_version}, and asks the others for it. "
                    "If none has it, choose another one with swarm run rollback"
                )
            )

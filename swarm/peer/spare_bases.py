"""Spare copies of a frozen base that only peers have, as in a run on a model from a folder.

The copy of a fragment's state has only its adapters. A successor also needs that part of the base, and cannot ask a
holder that has gone. So stages download it beforehand, in the background, until three peers have it. States come first
in the room for spare copies. A base is never renewed, and never deleted, since an export needs all of it.
"""

import asyncio
import logging
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path

from swarm.averaging.averager import Averager
from swarm.averaging.catch_up.latecomers import SLOWEST_CHUNK_S
from swarm.averaging.spares.assignment import SPARES, spare_order
from swarm.averaging.spares.keeper import DISK_RETRY_S
from swarm.errors import HomeError
from swarm.events import Warning
from swarm.model.base.received_base import base_layouts, wire_bytes
from swarm.network.network import Network
from swarm.network.wire.records import BaseCopies, Status
from swarm.peer.join.arrive import SwarmEntry
from swarm.peer.join.model_sharing import ModelObjectSource, ModelReceiver
from swarm.store.garbage import RunObjects, free_bytes
from swarm.store.inputs import base_file, is_received
from swarm.train.base_cache import DISK_RESERVE_BYTES
from swarm.units import format_bytes

BASES_POLL_S = 1.0
RETRY_S = 30.0
"""The pause after no peer has sent a fragment"""
LEASE_HOLDER = "spare-base"

log = logging.getLogger(__name__)


def keepers_to_be(statuses: Mapping[str, Status], fragment: int, size: int) -> list[str]:
    """The peers that should download a fragment of the base now. One without room is passed over."""
    staying = {peer_id: status for peer_id, status in statuses.items() if not status.leaving}
    lacking = {peer_id: status.bases for peer_id, status in staying.items() if not status.has_base(fragment)}
    able = [peer_id for peer_id, bases in lacking.items() if bases is not None and bases.room_bytes >= size]
    num_sources = len(staying) - len(lacking)
    return spare_order(able, fragment=fragment)[: max(0, 1 + SPARES - num_sources)]


def fragments_to_copy(statuses: Mapping[str, Status], me: str, sizes: Sequence[int]) -> list[int]:
    """Those that the peer `me` should download and can get, the rarest first."""
    wanted = [index for index, size in enumerate(sizes) if me in keepers_to_be(statuses, index, size)]
    sources = {index: [status for status in statuses.values() if status.has_base(index)] for index in wanted}
    return sorted(filter(sources.__getitem__, wanted), key=lambda index: sum(not one.leaving for one in sources[index]))


class SpareBases:
    """It runs on the network's event loop. `own_status` returns this peer's status, which has `copies` in it."""

    def __init__(
        self,
        entry: SwarmEntry,
        network: Network,
        home: Path,
        object_source: ModelObjectSource,
        own_status: Callable[[], Status],
    ) -> None:
        self._entry = entry
        self._network = network
        self._object_source = object_source
        self._own_status = own_status
        self._receiver = ModelReceiver(entry.run, network, entry.store, say=log.info, home=home, holder=LEASE_HOLDER)
        self.sizes = [wire_bytes(entry.run, layout) for layout in base_layouts(entry.run)]
        self._downloading: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._not_before: dict[int, float] = {}
        self._full_until = -math.inf
        self.copies = self._survey(room_bytes=0, held=())

    def is_sending(self) -> bool:
        """Whether another peer's download from this one advances."""
        return time.monotonic() - self._object_source.base_read_at < SLOWEST_CHUNK_S

    async def fetch_to_load(self, fetch: Callable[[Iterable[int]], Awaitable[None]], fragments: Iterable[int]) -> None:
        """Call a mover's `fetch`, which must not write to a file that is being downloaded as a spare copy."""
        for index in fragments:
            async with self._downloading[index]:
                await fetch([index])

    async def keep_forever(self, averager: Averager) -> None:
        while True:
            try:
                await self.poll(averager)
            except Exception:  # copies are a precaution, whose failure must not stop the peer
                log.exception("cannot keep copies of the frozen base")
            await asyncio.sleep(BASES_POLL_S)

    async def poll(self, averager: Averager) -> None:
        """Download the fragment that is needed most, if any."""
        await self._refresh(averager)
        me = self._network.peer_id
        wanted = fragments_to_copy({**self._network.directory.alive(), me: self._own_status()}, me, self.sizes)
        for index in [one for one in wanted if time.monotonic() >= self._not_before.get(one, -math.inf)][:1]:
            try:
                async with self._downloading[index]:
                    await self._receiver.fetch([index])
            except HomeError as error:
                self._full_until = time.monotonic() + DISK_RETRY_S
                await asyncio.to_thread(self._discard_download)
                what = f"a spare copy of part {index + 1} of the frozen model ({format_bytes(self.sizes[index])})"
                averager.context.emit(Warning(f"{what} was not written; training continues: {error.summary}"))
            self._not_before[index] = time.monotonic() + RETRY_S
            await self._refresh(averager)
            self._network.submit(self._network.directory.exchange_all_statuses())

    async def _refresh(self, averager: Averager) -> None:
        is_full = time.monotonic() < self._full_until
        room_bytes = 0 if averager.spares is None or is_full else averager.spares.unused_bytes
        self.copies = await asyncio.to_thread(self._survey, room_bytes, set(averager.held()))

    def _survey(self, room_bytes: int, held: Collection[int]) -> BaseCopies:
        """A peer with the model in a folder of its own downloads nothing."""
        run = self._entry.run
        store = self._entry.store
        stored = [index for index in range(run.fragments) if base_file(store.objects, run, index).is_file()]
        if not is_received(self._entry.base_folder):
            return BaseCopies(stored=stored, has_folder=True)
        free = free_bytes(store.folder)
        left = room_bytes - sum(self.sizes[index] for index in stored if index not in held)
        return BaseCopies(stored=stored, room_bytes=max(0, min(left, max(free // 2, free - DISK_RESERVE_BYTES))))

    def _discard_download(self) -> None:
        objects = RunObjects(self._entry.store)
        objects.release(LEASE_HOLDER)
        objects.sweep()

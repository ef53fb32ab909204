"""How a microbatch passes through the swarm and its gradient comes back.

    origin                      next peer                        last peer
    forward --- activations ->  forward ----- activations --->  forward, loss, backward
            <---- working ----          <------ working -------
                                backward <----- gradient ------
    backward <--- gradient ---
    verdict: done ------------> count it    (sent to each peer of the path)

This file decides which microbatches are computed here, for whom, and what becomes of their gradients. gradients.py
counts a gradient: `MicrobatchGradients.accumulate`, on the origin's verdict. stage_runner.py runs a microbatch through
this peer's stage, and downstream.py asks the next peer for the rest.

The calls are nested: the answer to activations is their gradient. So values cross each link once in each direction and
pass through no hub: 2(S-1) transfers for S stages, where the origin as hub takes 5(S-1) (SWARM, arXiv 2301.11913, and
Petals, arXiv 2209.01188). Every `WORKING_S` a peer notifies those waiting for it that it is still working, and names
the peers that do the rest.

Each microbatch counts exactly once. It is named by its origin, a number, and the fragment at which a peer
enters it. A second request for the same one joins the first: it waits for the work under way, or gets the finished
answer. If the next peer dies or falls silent, its neighbor asks another one, with the activations that it still
has, and names the peers that work on the later fragments. The new peer hands over to them, and they answer without
computing anything twice. A microbatch is counted only on the origin's verdict, which names one peer for each
fragment. A slow peer that was replaced and still finishes gets a withdrawal or no verdict at all.

A microbatch whose loss, hidden states or gradient are not finite is answered with just that, all the way up. Its origin
leaves it out, as a peer with the whole model leaves out such a step, and notifies the path to discard it.

The origin is the first peer of the path: its own microbatches enter here at fragment 0. If it dies, no verdict comes,
and every peer forgets its microbatches: at once if its process has ended, and otherwise after `FORGET_MICROBATCH_S`.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from swarm.data.base.batch import Batch
from swarm.errors import NetworkError, PeerRefused
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire import records
from swarm.network.wire.background_tasks import BackgroundTasks, cancel_and_wait, shield
from swarm.pipeline import microbatch_codec
from swarm.pipeline.admission import Admission, FinishedMicrobatches, check_size, slots_per_origin
from swarm.pipeline.bit_tuner import BitTuner
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.downstream import MICROBATCH_TIMEOUT_S, WORKING_S, DownstreamClient, ModelShape, PeerTransport
from swarm.pipeline.loss_listener import LossListener
from swarm.pipeline.messages import (
    EXACT_LIMITS,
    BitLimits,
    Bits,
    Encoding,
    Hop,
    MicrobatchAnswer,
    MicrobatchNotice,
    MicrobatchRequest,
    MicrobatchVerdict,
)
from swarm.pipeline.routing import Router, StagePeer
from swarm.pipeline.stage_directory import StageDirectory
from swarm.pipeline.stage_runner import ReadMicrobatch, StageRunner, StageVersions
from swarm.pipeline.work_queue import VERDICT, TrainingThreadExecutor

FORGET_MICROBATCH_S = 120.0
LATE_VERDICT_S, LATE_VERDICT_POLL_S = 1.0, 0.005
"""How long a microbatch waits for verdicts of the previous step that it has overtaken; less than `SILENT_S`."""
ORPHAN_S = 10.0
"""After this long without a sign of its origin a microbatch may be an orphan: live peers send heartbeats more often,
and a verdict comes within seconds."""


@dataclass
class _HeldMicrobatch:
    """A microbatch at this peer."""

    request: MicrobatchRequest
    end: int
    """The fragments [request.start, end) are computed here."""
    downstream_path: list[Hop]
    """The peers that do the rest, as far as they are known. Only `DownstreamClient` writes it."""
    askers: set[str]
    """The peers that want the answer; once there are none, the microbatch is forgotten."""
    task: asyncio.Task[Answer]
    last_activity_at: float
    """When it was begun or answered, or when the last call that waited for it ended."""
    waiting: int = 0
    """The number of calls that wait for it."""
    is_superseded: bool = False
    """Whether its origin has begun a step that it may begin only after this one."""

    def is_answered(self) -> bool:
        return self.task.done() and not self.task.cancelled() and self.task.exception() is None


class MicrobatchHandler:
    """Answers the microbatches that arrive at a stage. It runs on the network's event loop.

    `first`, `end` and `max_in_flight` may be assigned between two messages. They apply to microbatches that begin
    afterwards.

    Args:
        me: This peer's id.
        transport: Calls other peers.
        work: Takes computation to the training thread.
        compute: Runs the passes of this peer's fragments.
        router: Chooses the next peer.
        shape: The sizes that bound a microbatch.
        first: The first fragment that this peer holds.
        end: The fragment after its last one.
        peers: Knows the other peers and their stages.
        bits: The bits of each value in activations.
        back_bits: The bits of each value in gradients.
        adapts_bits: Whether these two are only preferred, as bit_tuner.py describes.
        versions: Tells whether the fragments have the version that a microbatch of a `sync` run needs.
        listener: Hears the loss of each microbatch that trains.
        max_in_flight: The number of microbatches that there is memory for.
    """

    def __init__(
        self,
        me: str,
        transport: PeerTransport,
        work: TrainingThreadExecutor,
        compute: StageCompute,
        router: Router,
        *,
        shape: ModelShape,
        first: int,
        end: int,
        peers: StageDirectory,
        bits: Bits = 8,
        back_bits: Bits = 8,
        adapts_bits: bool = False,
        versions: StageVersions | None = None,
        listener: LossListener | None = None,
        max_in_flight: int = 64,
    ) -> None:
        self._me = me
        self._transport = transport
        self._work = work
        self._compute = compute
        self._router = router
        self.shape = shape
        self.first = first
        self.end = end
        self._peers = peers
        self._bits = bits
        self._back_bits = back_bits
        self.max_in_flight = max_in_flight
        self.overflow = 0
        """Those of `max_in_flight` for which only the memory of their messages is planned, with the run's bits."""
        self.piece_limits: records.PieceLimits | None = None
        self.own_route: list[str] = []
        """`MicrobatchRequest.through` of this peer's own rows."""
        self._entries: dict[tuple[str, int, int], _HeldMicrobatch] = {}
        self._done = FinishedMicrobatches()
        of_run = Encoding(bits, back_bits)
        self.bit_tuner = BitTuner(of_run, hidden=shape.hidden, adapts=adapts_bits)
        encodings = {of_run, *self.bit_tuner.encodings}
        self._admission = Admission(peers, encodings=encodings, clock=asyncio.get_running_loop().time)
        self._background = BackgroundTasks()
        self.downstream = DownstreamClient(me, transport, router, shape=shape, peers=self, own_stage=self)
        self.stage_runner = StageRunner(
            me,
            work,
            compute,
            self.downstream,
            self.bit_tuner,
            shape=shape,
            versions=versions,
            listener=listener or LossListener(),
        )

    def holders(self) -> list[StagePeer]:
        """Return the other live peers that this one works with, and their stages."""
        return [holder for holder in self._peers.holders() if not self._peers.is_caught(holder.peer_id)]

    def common_piece_limits(self) -> records.PieceLimits | None:
        """Limits that suit every peer that this one's microbatches may reach; None if one of them takes no pieces."""
        announced = [self.piece_limits, *(holder.pieces for holder in self.holders() if holder.end > 1)]
        limits = [one for one in announced if one and one.count]
        if None in announced or not limits:
            return None
        return records.PieceLimits(
            count=slots_per_origin(min(one.count for one in limits)),
            tokens=min(one.tokens for one in limits),
            multiple=max(one.multiple for one in limits),
            overlaps=all(one.overlaps for one in limits),
        )

    # -- requests from other peers ----------------------------------------------------------------------------------

    async def on_microbatch(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        request = records.parse(MicrobatchRequest, header)
        return await self.run_or_join(request, body, asker=link.peer_id)

    async def run_or_join(self, request: MicrobatchRequest, body: bytes, *, asker: str) -> Answer:
        """Do the rest of a microbatch, or wait for it if it is already in progress. Raises NetworkError."""
        self._admission.check_sender(request, asker)
        for _ in range(round(LATE_VERDICT_S / LATE_VERDICT_POLL_S)):
            if request.ahead or not self._has_step(request.origin, request.step - 1):
                break
            await asyncio.sleep(LATE_VERDICT_POLL_S)
        for other in self._entries.values():
            if other.request.origin == request.origin and request.train:
                other.is_superseded |= abs(request.step - other.request.step) > request.ahead
        # own microbatches come back to be continued, and have their slot; others may falsely claim that one is ours
        is_own = request.origin == self._me and (self._me, request.number, 0) in self._entries
        entry = self._find_or_begin(request, body, is_own=is_own)
        entry.askers.add(asker)
        notices = asyncio.ensure_future(self._send_notices(asker, entry))
        try:
            return await self._wait_for(entry, request.encoding)
        finally:
            notices.cancel()

    def _has_step(self, origin: str, step: int) -> bool:
        """Return whether a microbatch of that step is still without a verdict here."""
        requests = (entry.request for entry in self._entries.values())
        return step > 0 and any((request.origin, request.step) == (origin, step) for request in requests)

    async def continue_here(self, request: MicrobatchRequest, body: bytes) -> Answer:
        """Do the rest of a microbatch that this peer handed over early, to peers that are gone now: its other fragments
        are computed as a microbatch of their own. Memory is planned for all of them, so this is never refused for lack
        of a slot."""
        entry = self._find_or_begin(request, body, is_own=True)
        try:
            return await self._wait_for(entry, request.encoding)
        except asyncio.CancelledError:
            if not entry.askers:
                self._background.spawn(self._forget([request.key]))
            raise

    async def _wait_for(self, entry: _HeldMicrobatch, encoding: Encoding) -> Answer:
        entry.waiting += 1
        try:
            header, body = await shield(entry.task)
            if body and entry.request.train and encoding != entry.request.encoding:
                # The asker has replaced a peer that chose other bits.
                body = await asyncio.to_thread(
                    microbatch_codec.transcode_gradient, body, entry.request, encoding, hidden=self.shape.hidden
                )
            return header, body
        except asyncio.CancelledError:
            if entry.task.cancelled():
                raise PeerRefused("this peer has stopped working") from None
            raise
        finally:
            entry.waiting -= 1
            entry.last_activity_at = asyncio.get_running_loop().time()

    def on_working(self, sender: str, notice: MicrobatchNotice) -> None:
        self.downstream.on_working(sender, notice)

    async def on_withdrawn(self, sender: str, notice: MicrobatchNotice) -> None:
        """Record that a peer that had asked for a microbatch has the answer from another one."""
        entry = self._entries.get((notice.origin, notice.number, notice.start))
        if entry is not None and sender in entry.askers:
            entry.askers.discard(sender)
            if not entry.askers and entry.request.origin != self._me:
                await self._forget([entry.request.key])

    async def apply_verdicts(
        self, origin: str, verdicts: Sequence[MicrobatchVerdict], *, count: bool = True
    ) -> list[int]:
        """Accumulate the gradients of finished microbatches, and forget what else was computed of them here. Returns
        the numbers of those that are not here. `count` False: the origin has abandoned them; all their state is
        discarded, and none is reported as missing."""
        done: list[MicrobatchRequest] = []
        missing = []
        for verdict in verdicts:
            key = origin, verdict.number, verdict.start
            entry = self._entries.get(key)
            if count and entry is not None and entry.is_answered() and entry.end == verdict.end:
                done.append(entry.request)
                del self._entries[key]
            elif count and (origin, verdict.number) not in self._done:
                missing.append(verdict.number)
        settled = {verdict.number for verdict in verdicts}
        self._done.add(origin, settled)  # before the first await: the same verdicts may arrive again
        is_mid_step = any(self._has_step(origin, request.step) for request in done)

        def accumulate() -> None:
            self._compute.gradients.is_mid_step = is_mid_step
            for request in done:
                self._compute.gradients.accumulate(request.key)

        async def settle(accumulated: Awaitable[object] | None) -> None:
            if accumulated is not None:
                await accumulated
            await self._forget([key for key in self._entries if key[0] == origin and key[1] in settled])

        # The origin's call times out while a slow pass occupies the training thread, and its retry finds nothing to do
        await shield(settle(self._work(accumulate, urgency=VERDICT) if done else None))
        return missing

    # -- this peer's own microbatches -------------------------------------------------------------------------------

    async def run_own(
        self,
        number: int,
        batch: Batch,
        *,
        version: int = 0,
        step: int = 0,
        ahead: int = 0,
        counted_tokens: int = 0,
        limits: BitLimits = EXACT_LIMITS,
    ) -> MicrobatchAnswer:
        """Return the answer to a microbatch that this peer has drawn. Raises PeerRefused if no peer can continue with
        it; a second call continues from there."""
        request = self._own_request(
            number, batch, version=version, step=step, ahead=ahead, counted_tokens=counted_tokens, **limits._asdict()
        )
        entry = self._entries.get(request.key) or self._begin(request, lambda: (batch, None), is_own=True)
        header, _ = await shield(entry.task)
        return records.parse(MicrobatchAnswer, header)

    async def infer_own(self, number: int, batch: Batch, **fields: Any) -> MicrobatchAnswer:
        """Return the loss of a batch of this peer, on which nothing is trained. `fields` are further ones of its
        request. Raises NetworkError."""
        request = self._own_request(number, batch, train=False, **fields)
        header, _ = await self._begin(request, lambda: (batch, None), is_own=True).task
        return records.parse(MicrobatchAnswer, header)

    def _own_request(self, number: int, batch: Batch, **fields: Any) -> MicrobatchRequest:
        fields = {"bits": self._bits, "back_bits": self._back_bits, **fields}
        return MicrobatchRequest(
            origin=self._me,
            number=number,
            start=0,
            sequences=len(batch),
            length=batch.tokens.shape[1],
            segments=batch.num_segments,
            through=self.own_route,
            **fields,
        )

    async def abandon(self, numbers: Collection[int]) -> dict[str, list[MicrobatchVerdict]]:
        """Forget own microbatches that will not be finished. Returns the known peers to notify, and the verdicts for
        them."""
        verdicts: dict[str, list[MicrobatchVerdict]] = {}
        for number in numbers:
            entry = self._entries.get((self._me, number, 0))
            for hop in entry.downstream_path if entry is not None else []:
                verdict = MicrobatchVerdict(number=number, start=hop.start, end=hop.end)
                verdicts.setdefault(hop.peer_id, []).append(verdict)
            await self.apply_verdicts(self._me, [MicrobatchVerdict(number=number, start=0, end=1)], count=False)
        verdicts.pop(self._me, None)
        return verdicts

    # -- one microbatch, from its beginning to its end ----------------------------------------------------------------

    def _find_or_begin(self, request: MicrobatchRequest, body: bytes, *, is_own: bool) -> _HeldMicrobatch:
        return self._entries.get(request.key) or self._begin(
            request,
            is_own=is_own,
            read=lambda: microbatch_codec.decode_microbatch(
                request,
                body,
                vocabulary=self.shape.vocabulary,
                hidden=self.shape.hidden,
                device=self._compute.device,
                has_reference=self._compute.training_loss.has_reference,
            ),
        )

    def _begin(self, request: MicrobatchRequest, read: ReadMicrobatch, *, is_own: bool) -> _HeldMicrobatch:
        if not self.is_held(request.start):
            raise PeerRefused(f"fragment {request.start} is not held here")
        if (request.origin, request.number) in self._done:
            raise PeerRefused("that microbatch is done")
        if len(self._entries) >= self.max_in_flight:
            self._background.spawn(self._forget(self._orphans()))
        check_size(request, self.shape)
        if request.ahead and not (self.piece_limits and self.piece_limits.overlaps):  # its origin does not know yet
            request = request.model_copy(update={"ahead": 0})
        if not is_own:  # the number of own microbatches is limited by their `Origin`
            here = [entry.request for entry in self._entries.values()]
            fewer = self.overflow - self.overflow * max(self._bits, self._back_bits) // request.bits
            slots = self.max_in_flight - max(0, fewer)
            self._admission.check_room(request, here, max_in_flight=slots, pieces=self.piece_limits)
        end = self._choose_end(request)
        path = list[Hop]()
        askers = set[str]()
        task = asyncio.ensure_future(self.stage_runner.run(request, read, end=end, path=path, askers=askers))
        entry = _HeldMicrobatch(request, end, path, askers, task, last_activity_at=asyncio.get_running_loop().time())
        self._entries[request.key] = entry
        task.add_done_callback(lambda task: self._on_task_done(entry))
        return entry

    def is_held(self, fragment: int) -> bool:
        return self.first <= fragment < self.end

    def _choose_end(self, request: MicrobatchRequest) -> int:
        """Return the fragment at which this peer hands over: where another peer is already working on the microbatch,
        or else where it is expected to finish soonest."""
        known = [hop.start for hop in request.known if request.start < hop.start <= self.end]
        if known:
            return min(known)
        self._router.own_service_s = self.stage_runner.service_s
        return self._router.choose_end(
            [holder for holder in self.holders() if request.may_reach(holder.peer_id)],
            start=request.start,
            end=self.end,
            queue=self._work.num_waiting,
            num_fragments=self.shape.num_fragments,
            has_own_work=(self.first, self.end) == (0, self.shape.num_fragments),
        )

    async def _send_notices(self, asker: str, entry: _HeldMicrobatch) -> None:
        """Periodically notify a waiting peer that the microbatch is in progress, and at which peers."""
        request = entry.request
        while True:
            path = [Hop(peer_id=self._me, start=request.start, end=entry.end), *entry.downstream_path]
            notice = MicrobatchNotice(origin=request.origin, number=request.number, start=request.start, path=path)
            with contextlib.suppress(NetworkError):
                await self._transport.notify(asker, "working", notice.model_dump(), deadline_s=WORKING_S)
            await asyncio.sleep(WORKING_S)

    def _on_task_done(self, entry: _HeldMicrobatch) -> None:
        entry.last_activity_at = asyncio.get_running_loop().time()
        key = entry.request.key
        task = entry.task
        if task.cancelled() or task.exception() is not None or not entry.request.train:  # it can be asked for again
            if self._entries.get(key) is entry:
                del self._entries[key]
            if entry.request.train:
                self._background.spawn(self._work(lambda: self._compute.forget(key), urgency=VERDICT))

    async def _forget(self, keys: list[tuple[str, int, int]]) -> None:
        for key in keys:
            entry = self._entries.pop(key, None)
            if entry is None:
                continue
            if not entry.task.done():
                entry.task.cancel()  # _on_task_done frees the memory
            else:
                await self._work(lambda key=key: self._compute.forget(key), urgency=VERDICT)  # type: ignore[misc]

    # -- a stage that changes ---------------------------------------------------------------------------------------

    def count_using(self, fragments: Collection[int]) -> int:
        """Microbatches here that need any of these fragments, or whose gradients of them wait for a verdict."""
        return len(self._using(fragments))

    async def cancel_using(self, fragments: Collection[int], *, answered: bool) -> None:
        """Refuse these microbatches, so that other peers are asked. `answered`: also those that wait only for their
        verdict."""
        keys = self._using(fragments)
        await self._forget([key for key in keys if answered or not self._entries[key].is_answered()])

    def _using(self, fragments: Collection[int]) -> list[tuple[str, int, int]]:
        return [
            key
            for key, entry in self._entries.items()
            if any(entry.request.start <= fragment < entry.end for fragment in fragments)
        ]

    # -- the end ----------------------------------------------------------------------------------------------------

    def on_ended(self, origin: str) -> None:
        """Free the slots of a peer whose process has ended, for its successor's microbatches."""
        self._background.spawn(self._forget([key for key in self._entries if key[0] == origin]))

    async def forget_old(self) -> None:
        """Drop microbatches that have waited too long for their verdict, and those under way
        that no peer waits for. To be called every few seconds."""
        now = asyncio.get_running_loop().time()
        old = [
            key
            for key, entry in self._entries.items()
            if entry.task.done() and now - entry.last_activity_at > self._verdict_wait_s(entry)
        ]
        await self._forget(old + [key for key in self._orphans() if not self._entries[key].is_answered()])
        self._router.forget([holder.peer_id for holder in self._peers.holders()])

    def _verdict_wait_s(self, entry: _HeldMicrobatch) -> float:
        """Longer while its step is under way, because the backward passes of earlier stages may take minutes."""
        if not self._peers.is_alive(entry.request.origin):
            return FORGET_MICROBATCH_S
        is_current = entry.request.step and not entry.is_superseded
        wait_s = MICROBATCH_TIMEOUT_S if is_current else FORGET_MICROBATCH_S
        return wait_s + self.shape.transfer_allowance_s(entry.request)

    def _orphans(self) -> list[tuple[str, int, int]]:
        """Microbatches whose origin seems to be gone: those under way that no call has waited for in `ORPHAN_S` (a peer
        that needs one asks again within seconds), and those that wait for a verdict from a dead peer. In a small peer a
        few of them would keep all others out, and they would keep asking other peers."""
        now = asyncio.get_running_loop().time()

        def is_orphan(entry: _HeldMicrobatch) -> bool:
            origin = entry.request.origin
            if origin == self._me or now - entry.last_activity_at <= ORPHAN_S:
                return False
            return not self._peers.is_alive(origin) if entry.is_answered() else not entry.waiting

        return [key for key, entry in self._entries.items() if is_orphan(entry)]

    async def stop(self) -> None:
        await cancel_and_wait([entry.task for entry in self._entries.values()])
        await self._background.stop()
        await self.downstream.stop()

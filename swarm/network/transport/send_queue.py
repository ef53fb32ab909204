"""The frames that wait to be sent on one link: envelopes first, then bodies frame by frame.

Bodies leave as fast as the pacing and the user's upload limit allow, so that heartbeats and other short messages never
wait behind tensors.
"""

import asyncio
from collections import deque
from dataclasses import dataclass

from swarm.network.transport.bandwidth import BandwidthEstimator
from swarm.network.transport.pacing import ACK_BYTES, STEADY_BYTES, Pacing
from swarm.network.transport.throttle import Throttle
from swarm.network.wire import frames

STALL_S = 20.0
"""A peer that accepts no bytes for this long is gone"""
MAX_QUEUED_BYTES = 16 * 1024 * 1024
"""Above this many queued bytes, further answers with a body wait before they are queued"""


@dataclass(frozen=True, slots=True)
class _BodyFrame:
    """One frame of a body."""

    kind: int
    call: int
    part: memoryview
    steady: bool
    sent: asyncio.Future[None] | None
    """A future that is done when the frame is sent. Only the last frame of a body has one"""


class SendQueue:
    """The queue of one link.

    `line`: this machine's upload, which all links share, as they do the `throttle`."""

    def __init__(self, line: BandwidthEstimator, throttle: Throttle) -> None:
        self.pacing = Pacing()
        self.waiting_bytes = 0
        """The bytes of bodies that are not yet sent"""
        self._line = line
        self._throttle = throttle
        self._reserved_at: float | None = None
        self._control_frames: deque[bytes] = deque()
        self._bodies: deque[_BodyFrame] = deque()
        self._burst_bytes = 0
        """The queued bytes of bodies that are not steady"""
        self._wake = asyncio.Event()
        self._room = asyncio.Event()
        self._acknowledged = asyncio.Event()
        self._is_closed = False

    def __len__(self) -> int:
        """The number of envelopes that wait."""
        return len(self._control_frames)

    def send_control(self, frame: bytes) -> None:
        self._control_frames.append(frame)
        self._wake.set()

    def send(
        self,
        frame_kind: int,
        call: int,
        envelope: bytes,
        body: bytes,
        *,
        steady: bool = False,
        left: asyncio.Future[None] | None = None,
    ) -> None:
        """Queue a message, cut into frames. `steady`: such bodies follow each other for hours, and are sent more
        carefully (pacing.py). `left`: done when the whole body is sent."""
        view = memoryview(body)
        steady = steady and len(body) >= STEADY_BYTES
        for start in range(0, len(body), frames.FRAME_BYTES):
            part = view[start : start + frames.FRAME_BYTES]
            is_last = start + len(part) == len(body)
            self._bodies.append(_BodyFrame(frames.BODY_OF[frame_kind], call, part, steady, left if is_last else None))
        self.waiting_bytes += len(body)
        self._burst_bytes += 0 if steady else len(body)
        self.send_control(frames.pack(frame_kind, call, envelope))

    def drop(self, body_kind: int, call: int) -> None:
        """Drop the frames of a body that are not yet sent, because the call has ended."""
        dropped = [frame for frame in self._bodies if (frame.kind, frame.call) == (body_kind, call)]
        if dropped:
            self._bodies = deque(frame for frame in self._bodies if (frame.kind, frame.call) != (body_kind, call))
        for frame in dropped:
            self._count_out(frame)

    async def wait_for_room(self) -> None:
        """Wait until another large answer may be put here."""
        while self.waiting_bytes >= MAX_QUEUED_BYTES:
            self._room.clear()
            await self._room.wait()

    async def wait_for_delivery(self) -> None:
        """Wait for the acknowledgments that are due for the bytes sent so far, or until the link closes."""
        sent = self.pacing.sent
        while sent - self.pacing.arrived >= ACK_BYTES and not self._is_closed:
            self._acknowledged.clear()
            await self._acknowledged.wait()

    async def next(self) -> bytes:
        """Return all bytes that may be sent now as one batch, because each write wakes up four processes on its way.

        Waits until there are some. Raises TimeoutError if the other side has accepted nothing for `STALL_S`.
        """
        loop = asyncio.get_running_loop()
        while True:
            self._wake.clear()
            batch = list(self._control_frames)
            self._control_frames.clear()
            may_send = bool(self._bodies) and self.pacing.room() > 0
            now = loop.time()
            pause_s = max(self.pacing.wait_s(now), self._reserved_time(now) - now, 0.0) if may_send else 0.0
            if batch:
                self._throttle.sent(sum(map(len, batch)), now)
            if may_send and not pause_s:
                batch.append(self._next_body_frame(now))
            if batch:
                return b"".join(batch)
            if pause_s:
                loop.call_later(pause_s, self._wake.set)
                await self._wake.wait()
            elif self._bodies:
                left_s = self.pacing.progress_at + STALL_S - now
                await asyncio.wait_for(self._wake.wait(), max(left_s, 0.01))
            else:
                await self._wake.wait()

    def on_ack(self, total: int, there_at: float, share: float, *, now: float) -> None:
        """Record that the other side acknowledges `total` bytes of bodies; see frames.py."""
        before = self.pacing.arrived
        self.pacing.told_share = share
        self.pacing.on_ack(total, there_at=there_at, now=now)
        if self.pacing.arrived > before:  # otherwise the total was invalid
            self._line.on_bytes(self, self.pacing.arrived - before, now=self.pacing.left_at)
        self._wake.set()
        self._acknowledged.set()

    def close(self) -> None:
        self._is_closed = True
        self._acknowledged.set()
        self._control_frames.clear()
        self._bodies.clear()

    def _reserved_time(self, now: float) -> float:
        """When the upload limit allows the next frame."""
        if self._reserved_at is None:
            self._reserved_at = self._throttle.reserve(len(self._bodies[0].part), now)
        return self._reserved_at

    def _next_body_frame(self, now: float) -> bytes:
        frame = self._bodies.popleft()
        self._reserved_at = None
        self._count_out(frame)
        self.pacing.is_steady = frame.steady and not self._burst_bytes
        self.pacing.on_sent(len(frame.part), now=now, own_share=self._line.share_bytes_per_s(self, now=now))
        if frame.sent is not None and not frame.sent.done():
            frame.sent.set_result(None)
        return frames.pack(frame.kind, frame.call, frame.part)

    def _count_out(self, frame: _BodyFrame) -> None:
        self.waiting_bytes -= len(frame.part)
        self._burst_bytes -= 0 if frame.steady else len(frame.part)
        if self.waiting_bytes < MAX_QUEUED_BYTES:
            self._room.set()

"""What this peer has yet to fetch. If that takes long, it tells its user the time left, and steps out of the rounds.

It then abstains, and sends notices to the other holders (latecomers.py). They keep what it needs and do not invite it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

from swarm.averaging.catch_up.latecomers import NOTICE_S, CatchUpNotice
from swarm.averaging.commits.apply import Applier
from swarm.averaging.commits.context import Context
from swarm.averaging.state.global_state import in_chunks
from swarm.errors import NetworkError
from swarm.events import Activity
from swarm.host.hub.download_progress import DOWNLOAD_REPORT_S
from swarm.units import format_bytes, format_time_left

RATE_SAMPLES = 100
"""The time left follows from the last five minutes, which cover rounds and the pauses between them"""


@dataclass
class Lag:
    """How far one fragment is behind."""

    applier: Applier
    began_at: float
    is_long: bool = False
    digest: str | None = None
    """of the state that is downloaded"""
    state_bytes: int = 0
    result_bytes: int = 0
    num_users: int = 0


class Backlog:
    def __init__(self, context: Context) -> None:
        self.text = ""
        """The bytes and the time left; empty unless a long catch-up is under way. Any thread may read it"""
        self._context = context
        self._lags: dict[int, Lag] = {}
        self._reporting: asyncio.Task[None] | None = None
        self.is_joining = False
        """Nothing else reports this peer's activity yet"""

    def is_long(self, fragment: int) -> bool:
        return fragment in self._lags and self._lags[fragment].is_long

    @contextlib.contextmanager
    def track(self, applier: Applier) -> Iterator[Lag]:
        """Enter it only for a history that this peer has decided to follow: a mere claim must not make it abstain."""
        lag = self._lags.setdefault(applier.fragment, Lag(applier, asyncio.get_running_loop().time()))
        lag.num_users += 1
        # Less than a chunk is slow only by the delay of a line, for which rounds wait.
        if self._reporting is None and in_chunks(applier.ledger.state.num_bytes) >= 1:
            self._reporting = self._context.spawn(self._report_forever())
        try:
            yield lag
        finally:
            lag.num_users -= 1
            if not lag.num_users:
                self._end(lag)

    def _end(self, lag: Lag) -> None:
        del self._lags[lag.applier.fragment]
        if lag.is_long:
            self._send_notices()
        if not self._lags and self._reporting is not None:
            self._reporting.cancel()
            self._reporting = None
            self._show("")

    async def _report_forever(self) -> None:
        clock = asyncio.get_running_loop().time
        samples: deque[int] = deque(maxlen=RATE_SAMPLES)
        shown_at = -DOWNLOAD_REPORT_S
        while True:
            await asyncio.sleep(NOTICE_S)
            long = [lag for lag in self._lags.values() if clock() - lag.began_at > NOTICE_S / 2]
            for lag in long:
                lag.is_long = True
                lag.applier.voters.on_history_switched()
                lag.applier.results.log.keep()
            if long:
                self._send_notices()
            left = sum(lag.state_bytes + lag.result_bytes for lag in long)
            if samples and left > samples[0]:
                samples.clear()
            samples.append(left)
            if left and len(samples) > 1 and clock() - shown_at >= DOWNLOAD_REPORT_S:
                shown_at = clock()
                self._show(_describe(left, (samples[0] - left) / (len(samples) - 1) / NOTICE_S))

    def _show(self, text: str) -> None:
        if self.is_joining and text != self.text:
            self._context.emit(Activity("waiting", f"for {text}") if text else Activity("starting"))
        self.text = text

    def _send_notices(self) -> None:
        digests = {index: lag.digest for index, lag in self._lags.items() if lag.is_long}
        notice = CatchUpNotice(fragments=list(digests), digests=list(digests.values())).model_dump()

        async def send(peer_id: str) -> None:
            with contextlib.suppress(NetworkError):
                await self._context.notify(peer_id, "catching_up", notice, b"", NOTICE_S)

        for peer_id, status in self._context.directory.alive().items():
            if status.tips and not status.is_dormant:
                self._context.spawn(send(peer_id))


def _describe(left_bytes: int, bytes_per_s: float) -> str:
    outlook = f"about {format_time_left(left_bytes / bytes_per_s)} left" if bytes_per_s > 0 else "not advancing"
    return f"the newest weights: {format_bytes(left_bytes)} to go, {outlook}"

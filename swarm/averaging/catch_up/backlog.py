"""What this peer has yet to fetch. If that takes long, it tells its user the time left, and steps out of the rounds.

It then abstains, and sends notices to the other holders (latecomers.py). They keep what it needs and do not invite it.
A peer that lacks more than the newest commit is *behind*: it neither trains nor serves microbatches.
"""

import asyncio
import contextlib
import statistics
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from swarm.averaging.catch_up.download import StateShape
from swarm.averaging.catch_up.latecomers import NOTICE_S, CatchUpNotice
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.context import RoundContext
from swarm.averaging.gate import Reason
from swarm.averaging.state.global_state import in_chunks
from swarm.errors import NetworkError
from swarm.events import Activity, Warning
from swarm.host.hub.download_progress import DOWNLOAD_REPORT_S
from swarm.network.wire.records import Tip
from swarm.units import format_bytes, format_time_left

WINDOW_S = 600.0
"""It covers rounds and the pauses between them"""
LONGEST_PAUSE_S = 60.0
"""The longest pause between two attempts of the same transfer"""
DONOR_SHARE = 0.25
"""A peer that receives less than this share of its fastest donor's uplink is probably limited by its own line"""
ADVICE = {
    "the disk is nearly full": "Free some disk space, or start again with --home on another disk",
    "its downlink seems too slow for this run": "Use a faster connection, or hold fewer layers with --fragments",
    "the other peers send too little": "Ask them to stay online, to raise --max-upload, and to free some disk space",
}
DISK, DOWNLINK, DONORS = ADVICE


class _Sample(NamedTuple):
    time: float
    left_bytes: int
    received_bytes: int


class Outlook:
    """Estimates when a long transfer will end, or says why it will not."""

    def __init__(self, context: RoundContext) -> None:
        self._context = context
        self._samples: deque[_Sample] = deque()
        self._fragments: set[int] = set()
        self._reported: set[str] = set()

    def update(self, left: Mapping[int, int], now: float, *, is_needed: bool) -> str:
        """Record the missing bytes of each fragment, and describe them. With `is_needed`, it warns if they stay."""
        samples = self._samples
        if samples and now - samples[-1].time > LONGEST_PAUSE_S:
            self._fragments.clear()
            self._reported.clear()
        missing = {fragment for fragment, size in left.items() if size}
        if not missing:
            return ""
        if not missing <= self._fragments:
            self._fragments |= missing
            samples.clear()
        last = _Sample(now, sum(left.values()), self._context.endpoint.bytes_received)
        samples.append(last)
        if len(samples) == 1:
            return ""
        while now - samples[1].time >= WINDOW_S:
            samples.popleft()
        seconds = now - samples[0].time
        gained = samples[0].left_bytes - last.left_bytes
        size = f"{format_bytes(last.left_bytes)} to go"
        if gained > 0:
            return f"{size}, about {format_time_left(seconds * last.left_bytes / gained)} left"
        if seconds < WINDOW_S or not is_needed:
            return f"{size}, not advancing"
        reason = self._reason(max(left.values()), (last.received_bytes - samples[0].received_bytes) / seconds)
        if reason not in self._reported:
            self._reported.add(reason)
            self._context.emit(Warning(f"this peer is behind and not catching up, because {reason}. {ADVICE[reason]}"))
        return f"{size}, not catching up: {reason}"

    def _reason(self, needed_bytes: int, bytes_per_s: float) -> str:
        if not self._context.spool.has_room(needed_bytes):
            return DISK
        rates = [status.upload_rate for status in self._context.directory.alive().values() if status.tips]
        is_flowing = self._context.windows.is_waiting
        return DOWNLINK if is_flowing and 0 < bytes_per_s < DONOR_SHARE * max(rates, default=0) else DONORS


@dataclass
class Lag:
    """What is missing of one fragment."""

    shape: StateShape
    applier: CommitApplier | None
    """The fragment's applier, or None if this peer only copies the fragment"""
    began_at: float
    is_long: bool = False
    is_behind: bool = False
    tip: Tip | None = None
    """The tip of the state that is downloaded"""
    state_bytes: int = 0
    result_bytes: int = 0
    num_users: int = 0


class Backlog:
    """Tracks this peer's transfers, and holds the gate while it is behind."""

    def __init__(self, context: RoundContext, holdings: Holdings) -> None:
        self.text = ""
        """The bytes and the time left; empty unless a long transfer is under way. Any thread may read it"""
        self._context = context
        self._holdings = holdings
        self._lags: dict[tuple[int, bool], Lag] = {}
        """The lags, by the fragment, and whether it is held"""
        self._outlook = Outlook(context)
        self._reporting: asyncio.Task[None] | None = None
        self.is_joining = False
        """Nothing else reports this peer's activity yet"""

    def is_long(self, fragment: int) -> bool:
        lag = self._lags.get((fragment, True))
        return lag is not None and lag.is_long

    def behind(self) -> list[int]:
        """The fragments in which this peer is behind. Any thread may call it."""
        return [lag.shape.fragment for lag in list(self._lags.values()) if lag.is_behind]

    def update_gate(self) -> None:
        """Hold the gate while this peer is behind in a fragment that it serves. Call it whenever those change."""
        is_behind = any(index in self._holdings.served() for index in self.behind())
        self._context.gate.hold_if(is_behind, Reason.BEHIND, f"for {self.text or 'the newest weights'}")

    @contextlib.contextmanager
    def track(self, target: CommitApplier | StateShape) -> Iterator[Lag]:
        """Enter it only for a history that this peer has decided to follow: a mere claim must not make it abstain."""
        applier = None if isinstance(target, StateShape) else target
        shape = target if isinstance(target, StateShape) else StateShape.of(target.ledger.state)
        key = shape.fragment, applier is not None
        lag = self._lags.setdefault(key, Lag(shape, applier, asyncio.get_running_loop().time()))
        lag.num_users += 1
        # Less than a chunk is slow only by the delay of a line, for which rounds wait.
        if self._reporting is None and in_chunks(shape.num_bytes) >= 1:
            self._reporting = self._context.spawn(self._report_forever())
        try:
            yield lag
        finally:
            lag.num_users -= 1
            if not lag.num_users:
                self._end(self._lags.pop(key))

    def on_downloaded(self, lag: Lag) -> None:
        """Let the donors drop their snapshots."""
        if lag.is_long and lag.tip is not None:
            self._tell_holders("downloaded", {"fragment": lag.shape.fragment, "digest": lag.tip.digest})
        lag.tip = None
        lag.state_bytes = 0

    def _end(self, lag: Lag) -> None:
        self.update_gate()
        if lag.is_long:
            self._send_notices()
        if not self._lags and self._reporting is not None:
            self._reporting.cancel()
            self._reporting = None
            self._show("")

    async def _report_forever(self) -> None:
        clock = asyncio.get_running_loop().time
        shown_at = -DOWNLOAD_REPORT_S
        while True:
            await asyncio.sleep(NOTICE_S)
            long = [lag for lag in self._lags.values() if clock() - lag.began_at > NOTICE_S / 2]
            if not long:
                continue
            for lag in long:
                self._step_out(lag)
            self.update_gate()
            self._send_notices()
            held = [lag for lag in long if lag.applier is not None]
            left = {lag.shape.fragment: lag.state_bytes + lag.result_bytes for lag in held or long}
            outlook = self._outlook.update(left, clock(), is_needed=bool(held))
            if outlook and clock() - shown_at >= DOWNLOAD_REPORT_S:
                shown_at = clock()
                self._show(f"{'the newest weights' if held else 'a spare copy'}: {outlook}")

    def _step_out(self, lag: Lag) -> None:
        lag.is_long = True
        if (applier := lag.applier) is None:
            return
        applier.voters.on_history_switched()
        applier.results.log.keep(self._context.keypair.peer_id)
        version = max(applier.ledger.state.version, lag.tip.version if lag.tip else 0)
        tips = [status.tip(applier.fragment) for status in self._context.directory.alive().values()]
        gap = statistics.median_low([tip.version - version for tip in tips if tip and tip.version > version] or [0])
        lag.is_behind |= gap > 1 or lag.state_bytes > 0
        if lag.tip is not None:
            missing = max(0, gap - applier.results.log.versions_after(version))
            lag.result_bytes = missing * applier.results.usual_bytes(self._context.run.averaging.bits)

    def _show(self, text: str) -> None:
        if self.is_joining and text != self.text:
            self._context.emit(Activity("waiting", f"for {text}") if text else Activity("starting"))
        self.text = text
        self.update_gate()

    def _send_notices(self) -> None:
        long = [lag for lag in self._lags.values() if lag.is_long]
        digests = {lag.shape.fragment: lag.tip.digest if lag.tip else None for lag in long}
        notice = CatchUpNotice(fragments=list(digests), digests=list(digests.values()))
        self._tell_holders("catching_up", notice.model_dump())

    def _tell_holders(self, method: str, header: dict[str, Any]) -> None:
        async def send(peer_id: str) -> None:
            with contextlib.suppress(NetworkError):
                await self._context.notify(peer_id, method, header, b"", NOTICE_S)

        for peer_id, status in self._context.directory.alive().items():
            if status.tips and not status.is_dormant:
                self._context.spawn(send(peer_id))

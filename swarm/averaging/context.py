"""What rounds need from the rest of a peer: its run, identity and links, breaks of the training thread, the events."""

import asyncio
import contextlib
import errno
import logging
import math
import random
import secrets
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator
from dataclasses import dataclass, field
from typing import Any, Protocol
from weakref import WeakValueDictionary

from swarm.averaging.commits.amendments import KnownAmendments
from swarm.averaging.commits.colleagues import Colleagues
from swarm.averaging.commits.history import ResultStore
from swarm.averaging.commits.line_delays import LineDelays
from swarm.averaging.commits.request_windows import RequestWindows
from swarm.averaging.commits.stale_work import DiscardReport
from swarm.averaging.commits.upload_meter import UploadMeter
from swarm.averaging.commits.work_report import WorkReport
from swarm.averaging.decisions.opening import RoundQueue
from swarm.averaging.decisions.unlinked import UnlinkedReducers
from swarm.averaging.network import Directory, Messenger
from swarm.averaging.state.contribution import OpenContribution
from swarm.averaging.state.roster import Roster, is_owner
from swarm.averaging.state.saved_states import SavedStates
from swarm.averaging.state.slow_uploads import SlowUploads
from swarm.averaging.state.state_store import StateStore
from swarm.config import RunConfig
from swarm.errors import PeerRefused
from swarm.events import Event, Warning
from swarm.host.blobs import Blob, LazyBytes
from swarm.host.hardware.retention import FULL_RETENTION, Retention
from swarm.host.hardware.write_budget import PRECAUTION_BYTES, DailyAllowance
from swarm.host.spool import MemorySpool, Spool
from swarm.network.access.peer_names import PeerNames
from swarm.network.access.reputation import Reputation
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Tip
from swarm.store.server import Server

log = logging.getLogger(__name__)

INLINE_VALUES = 100_000
"""arithmetic on fewer values takes less time than a change of threads: under a millisecond"""
MAX_LOADED_BODIES = 12
"""Parts that are read into memory at the same time to be sent, each for another peer"""
DISK_WARNING_S = 600.0
FULL_DISK_ADVICE = "Free some disk space, or check the disk; its checkpoints are kept"
DAMAGE_ADVICE = "Check the disk. The weights are restored from another peer, or else from an intact checkpoint"


class DiskUnusable(PeerRefused):
    """This peer cannot read or write the files of a round."""


class AtBoundary(Protocol):
    """Runs a function between two microbatches of the training thread (at once where nothing trains)."""

    def __call__[T](self, function: Callable[[], T]) -> Awaitable[T]: ...


@dataclass
class RoundContext:
    run: RunConfig
    keypair: Keypair
    endpoint: Messenger
    directory: Directory
    at_boundary: AtBoundary
    emit: Callable[[Event], None]
    retention: Retention = FULL_RETENTION
    trusted: Collection[str] = ()
    """ids of the peers in this one's join command; its own if it begins the run"""
    nonce: Callable[[], str] = lambda: secrets.token_hex(8)
    """16 hex digits that make a proposal unlike any other"""
    chance: random.Random = field(default_factory=random.SystemRandom)
    """All random decisions of this peer. They include what it checks, so they must be unpredictable"""
    lacks_text: Callable[[Collection[str]], bool] = lambda failed: False
    """whether a round without these peers would leave out a text that is due (private_data/pacer.py)"""
    note_contribution: Callable[[int, OpenContribution], Awaitable[None]] | None = None
    """Set once the drift is being saved. It gets each contribution to a fragment before that is sent, and may refuse"""
    spool: Spool = field(default_factory=MemorySpool)
    saved: SavedStates = field(default_factory=SavedStates)
    server: Server | None = None
    """That of the endpoint, if the peer shares other objects than states"""
    precautions: DailyAllowance = field(
        init=False,
        default_factory=lambda: DailyAllowance(PRECAUTION_BYTES, clock=lambda: asyncio.get_running_loop().time()),
    )
    """Limits what is written only in case a missing peer returns"""
    windows: RequestWindows = field(init=False, default_factory=RequestWindows)
    states: StateStore = field(init=False)
    results: ResultStore = field(init=False)
    amendments: KnownAmendments = field(init=False)
    colleagues: Colleagues = field(init=False, default_factory=Colleagues)
    names: PeerNames = field(init=False)
    reputation: Reputation = field(init=False)
    work_report: WorkReport = field(init=False)
    flops: float = field(init=False, default=0.0)
    """As in this peer's status"""
    awaited_company: str = field(init=False, default="")
    """The names of the peers that this one must meet before it trains or opens a round (averaging/company.py)"""
    discards: DiscardReport = field(init=False)
    delays: LineDelays = field(init=False)
    upload_meter: UploadMeter = field(init=False, default_factory=UploadMeter)
    queue: RoundQueue = field(init=False, default_factory=RoundQueue)
    slow_uploads: SlowUploads = field(init=False, default_factory=SlowUploads)
    unlinked: UnlinkedReducers = field(init=False, default_factory=UnlinkedReducers)
    rosters: dict[int, Roster | None] = field(init=False, default_factory=dict)
    """the newest known roster of each fragment that this peer holds (averaging/seats/standby.py)"""
    tasks: set[asyncio.Future[Any]] = field(default_factory=set)
    applying: asyncio.Semaphore = field(init=False)
    """limits how many fragments apply a commit at the same time: each takes memory for a while"""
    lone_token_s: float = field(init=False, default=0.0)
    """An estimate of the time for one token. A trainer sets it if it waits for each round while it is alone"""
    _bytes_before: tuple[int, int] = (0, 0)

    def __post_init__(self) -> None:
        self.results = ResultStore(self.retention.results_bytes)
        self.states = StateStore(self.retention, self.spool, self.saved)
        self._loaded_bodies = asyncio.Semaphore(MAX_LOADED_BODIES)
        self._sending_to: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._disk_warning_at = -math.inf
        self.amendments = KnownAmendments(self.run)
        me = self.keypair.peer_id
        self.names = PeerNames(lambda: self.directory.alive(), owner=me if is_owner(self.run, me) else None)
        self.reputation = Reputation(self.emit, names=self.names)
        self.work_report = WorkReport(me, self.names, self.emit)
        self.discards = DiscardReport(self.emit)
        self.delays = LineDelays(self.endpoint, self.directory, self.spawn)
        self.applying = asyncio.Semaphore(self.retention.max_rounds)
        self.own_tips: Callable[[], list[Tip | None]] = list
        """As in this peer's status. The averager sets it"""
        self._in_rounds: Callable[[], Collection[int]] = tuple
        self._before_write: Callable[[int], None] = lambda fragment: None

    def keeps_step(self) -> bool:
        """Whether this peer's rounds fall on fixed steps, so that its run can be repeated. Any thread may call it."""
        return self.lone_token_s > 0 and not any(one.role == "trainer" for one in self.directory.alive().values())

    def watch_rounds(self, in_rounds: Callable[[], Collection[int]]) -> None:
        """Set the function that tells which rounds are under way. `in_rounds` says of which fragments this peer is in a
        round now. Its averager, which knows, is made with this context, and so after it."""
        self._in_rounds = in_rounds

    def watch_writes(self, before_write: Callable[[int], None]) -> None:
        """Set the function that announces changes of the working weights. `before_write(fragment)` is called before the
        working weights of a fragment change. The model's stage is made after the averager; before it is there, nothing
        reads the weights that could have to know."""
        self._before_write = before_write

    def before_write(self, fragment: int) -> None:
        """Announce that the working weights of that fragment are about to change."""
        self._before_write(fragment)

    def has_personal_texts(self) -> bool:
        """Whether a member has brought a text. The shares of the texts then set the peers' speeds."""
        amendment = self.amendments.newest
        return amendment is not None and not all(text.is_shared for text in amendment.texts)

    def peers_read_one_text(self) -> bool:
        """Whether all peers train on the same text. False if some peer has a text of its own, which changes the scope
        of its loss."""
        statuses = self.directory.alive().values()
        scopes = {status.health.record.scope for status in statuses if status.health and not status.stands_by}
        return len(scopes) <= 1 and not self.has_personal_texts()

    def has_room_for(self, fragment: int) -> bool:
        """Whether there is memory for a round of this fragment in addition to those in progress."""
        return len(set(self._in_rounds()) - {fragment}) < self.retention.max_rounds

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start work in the background. It is cancelled when the peer stops."""
        task = asyncio.create_task(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def schedule_at_boundary(self, function: Callable[[], object]) -> None:
        """Run `function` at the next boundary, without waiting for it. A failure is logged."""

        def done(work: asyncio.Future[object]) -> None:
            self.tasks.discard(work)
            if not work.cancelled() and work.exception() is not None:
                log.warning("the weights could not be updated, and will be after the next round: %s", work.exception())

        work = asyncio.ensure_future(self.at_boundary(function))
        self.tasks.add(work)
        work.add_done_callback(done)

    async def call(
        self, peer_id: str, method: str, header: dict[str, Any], *, deadline_s: float, max_answer: int = 0
    ) -> tuple[dict[str, Any], bytes]:
        """Ask another peer; returns the header and body of its answer. Raises PeerGone or PeerRefused."""
        return await self.endpoint.call(peer_id, method, header, deadline_s=deadline_s, max_answer=max_answer)

    async def ask(self, peer_id: str, method: str, header: dict[str, Any], *, deadline_s: float) -> dict[str, Any]:
        return (await self.call(peer_id, method, header, deadline_s=deadline_s))[0]

    async def notify(self, peer_id: str, method: str, header: dict[str, Any], body: Blob, deadline_s: float) -> None:
        """Send to another peer without an answer, and measure the uplink with the body. Raises NetworkError."""
        if isinstance(body, LazyBytes):
            async with self._sending_to.setdefault(peer_id, asyncio.Lock()), self._loaded_bodies:
                data = await self.compute(lambda: body[:], num_values=len(body))
                return await self.notify(peer_id, method, header, data, deadline_s)
        clock = asyncio.get_running_loop().time
        with self.upload_meter.timing(peer_id, len(body), is_linked=self.endpoint.is_responsive, clock=clock):
            await self.endpoint.notify(peer_id, method, header, body, deadline_s=deadline_s)

    async def compute[T](self, function: Callable[[], T], *, num_values: int) -> T:
        """Do arithmetic on `num_values` values, in another thread where it would delay the event loop."""
        with self.using_disk():
            return function() if num_values < INLINE_VALUES else await asyncio.to_thread(function)

    def hold(self, data: Blob) -> Blob:
        """Keep a part of a round in progress. Raises DiskUnusable."""
        with self.using_disk():
            return self.states.transient.keep(data)

    @contextlib.contextmanager
    def using_disk(self) -> Iterator[None]:
        """Turn an OSError into a warning and DiskUnusable, so that it fails only the present round."""
        try:
            yield
        except OSError as error:
            why = error.strerror or str(error)
            if (now := asyncio.get_running_loop().time()) >= self._disk_warning_at + DISK_WARNING_S:
                self._disk_warning_at = now
                text = f"this peer cannot take part in rounds, because it keeps the global weights on disk: {why}"
                advice = DAMAGE_ADVICE if error.errno == errno.EIO else FULL_DISK_ADVICE
                self.emit(Warning(f"{text}. {advice}"))
            raise DiskUnusable("this peer cannot use its disk", why=why) from None

    def bytes_since_last_round(self) -> tuple[int, int]:
        """(sent, received) on all links since the last call, for any purpose. The sum over the events of a run is all
        its traffic with other peers, except the DHT's."""
        now = (self.endpoint.bytes_sent, self.endpoint.bytes_received)
        before, self._bytes_before = self._bytes_before, now
        return now[0] - before[0], now[1] - before[1]

"""The context has what the rounds of all fragments share: the run, this peer's identity and links, and its limits."""

import asyncio
import contextlib
import errno
import logging
import math
import random
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator
from dataclasses import dataclass, field, replace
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
from swarm.averaging.gate import Gate, Reason
from swarm.averaging.network import Directory, Messenger
from swarm.averaging.state.contribution import OfferedContribution, OpenContribution
from swarm.averaging.state.roster import Roster, is_owner
from swarm.averaging.state.saved_states import SavedStates
from swarm.averaging.state.slow_uploads import SlowUploads
from swarm.averaging.state.state_store import StateStore
from swarm.config import RunConfig
from swarm.errors import PeerRefused
from swarm.events import UNHEARD, Bus, Event, Warning
from swarm.host.blobs import Blob, LazyBytes
from swarm.host.hardware.retention import FULL_RETENTION, Retention
from swarm.host.hardware.write_budget import PRECAUTION_BYTES, DailyAllowance
from swarm.host.spool import MemorySpool, Spool
from swarm.network.access.peer_names import PeerNames
from swarm.network.access.reputation import Reputation
from swarm.network.wire.background_tasks import TaskSet
from swarm.network.wire.keys import Keypair
from swarm.store.server import Server

log = logging.getLogger(__name__)

INLINE_VALUES = 100_000
"""Arithmetic on fewer values takes under a millisecond, which is less than a change of threads."""
MAX_LOADED_BODIES = 12
"""This many parts are read into memory at the same time to be sent, each for another peer."""
DISK_WARNING_S = 600.0
FULL_DISK_ADVICE = "Free some disk space, or check the disk; its checkpoints are kept"
DAMAGE_ADVICE = "Check the disk. The weights are restored from another peer, or else from an intact checkpoint"


class DiskUnusable(PeerRefused):
    """This peer cannot read or write the files of a round."""


class AtBoundary(Protocol):
    """Runs a function between two microbatches of the training thread (at once where nothing trains)."""

    def __call__[T](self, function: Callable[[], T]) -> Awaitable[T]: ...


class WeightUser(Protocol):
    """Keeps something that depends on the working weights, such as the graph of a pass."""

    def before_write(self, fragment: int) -> None:
        """Prepare for a change of that fragment's working weights."""


class ContributionJournal(Protocol):
    """Keeps a saved drift consistent with the rounds that follow its saving."""

    async def note_contribution(self, fragment: int, contribution: OpenContribution) -> None:
        """Record a contribution before it is sent. Raises PeerRefused if it must not be sent."""


class RequiredTexts(Protocol):
    """Knows the members' texts that a round must include."""

    def lacks_text(self, absent: Collection[str]) -> bool:
        """Return whether a round without these peers would leave out a text that is due."""


def _daily_precautions() -> DailyAllowance:
    return DailyAllowance(PRECAUTION_BYTES, clock=lambda: asyncio.get_running_loop().time())


@dataclass
class RoundContext:
    """Gives rounds what they need from the rest of a peer. It is used on the network's event loop.

    It owns its state: other code calls its methods, and assigns to none of its attributes.

    Args:
        run: The run's config, without the owner's changes.
        keypair: This peer's identity, which signs its contributions.
        endpoint: Sends requests to other peers, and receives theirs.
        directory: Has the statuses of the other peers.
        at_boundary: Runs a function while the training thread does not use the weights.
        emit: Receives the events for the user.
        retention: How much of the rounds this peer keeps in memory.
    """

    run: RunConfig
    keypair: Keypair
    endpoint: Messenger
    directory: Directory
    at_boundary: AtBoundary
    bus: Bus
    retention: Retention = FULL_RETENTION
    trusted: Collection[str] = ()
    """These are the ids of the peers in this one's join command, or its own if it begins the run."""
    nonces: random.Random = field(default_factory=random.SystemRandom)
    """This draws the bits that make a proposal unlike any other."""
    chance: random.Random = field(default_factory=random.SystemRandom)
    """This makes all random decisions. They include what this peer checks, so they must be unpredictable."""
    spool: Spool = field(default_factory=MemorySpool)
    saved: SavedStates = field(default_factory=SavedStates)
    server: Server | None = None
    """This is the endpoint's server, if the peer shares other objects than states."""
    precautions: DailyAllowance = field(default_factory=_daily_precautions)
    """This limits what is written only in case a missing peer returns."""
    windows: RequestWindows = field(init=False, default_factory=RequestWindows)
    states: StateStore = field(init=False)
    results: ResultStore = field(init=False)
    amendments: KnownAmendments = field(init=False)
    colleagues: Colleagues = field(default_factory=Colleagues)
    names: PeerNames = field(init=False)
    reputation: Reputation = field(init=False)
    work_report: WorkReport = field(init=False)
    flops: float = field(init=False, default=0.0)
    """This is the speed in this peer's status."""
    gate: Gate = field(init=False, default_factory=Gate)
    discards: DiscardReport = field(init=False, default_factory=DiscardReport)
    delays: LineDelays = field(init=False)
    upload_meter: UploadMeter = field(init=False, default_factory=UploadMeter)
    queue: RoundQueue = field(init=False, default_factory=RoundQueue)
    slow_uploads: SlowUploads = field(init=False, default_factory=SlowUploads)
    unlinked: UnlinkedReducers = field(init=False, default_factory=UnlinkedReducers)
    rosters: dict[int, Roster | None] = field(init=False, default_factory=dict)
    """This has the newest known roster of each fragment that this peer holds (averaging/seats/standby.py)."""
    tasks: TaskSet = field(default_factory=TaskSet)
    applying: asyncio.Semaphore = field(init=False)
    """This limits how many fragments apply a commit at the same time, since each takes memory for a while."""
    lone_token_s: float = field(init=False, default=0.0)
    """This estimates the time for one token. It is 0 unless the trainer waits for each round while it is alone."""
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
        self.reputation = Reputation(self.bus, names=self.names)
        self.work_report = WorkReport(me, self.names, self.bus)
        self.delays = LineDelays(self.endpoint, self.directory, self.tasks)
        self.applying = asyncio.Semaphore(self.retention.max_rounds)
        self._weight_user: WeightUser | None = None
        self._journal: ContributionJournal | None = None
        self._texts: RequiredTexts | None = None

    def emit(self, event: Event) -> None:
        self.bus.emit(event)

    def for_spare_copies(self) -> RoundContext:
        """Return a context for the commits that spare copies follow.

        These are no events of this peer, and involve neither its training thread nor its disk. They share the memory
        and the request windows of its rounds."""
        quiet = replace(
            self,
            bus=UNHEARD,
            at_boundary=_run_now,
            spool=MemorySpool(is_full=True),
            retention=self.retention.in_memory(),
            colleagues=Colleagues(),
            precautions=_daily_precautions(),
        )
        quiet.results = self.results
        quiet.applying = self.applying
        quiet.windows = self.windows
        return quiet

    @property
    def is_returning(self) -> bool:
        """Whether this peer must meet others before it trains, opens a round or signs one."""
        return self.gate.is_held_for(Reason.RETURNING)

    def record_flops(self, flops: float) -> None:
        """Record the measured speed, with which this peer competes for a seat."""
        self.flops = flops

    def record_rosters(self, rosters: dict[int, Roster | None]) -> None:
        """Record the newest known roster of each fragment that this peer holds."""
        self.rosters = rosters

    def keep_step_while_alone(self, token_s: float) -> None:
        """Time the rounds of a lone peer by its tokens instead of the clock, at this many seconds for each."""
        self.lone_token_s = token_s

    def keeps_step(self) -> bool:
        """Return whether rounds fall on fixed steps, so that the run can be repeated. Any thread may call it."""
        return self.lone_token_s > 0 and self.is_alone()

    def is_alone(self) -> bool:
        """Return whether no other peer that trains is alive."""
        return not any(status.role == "trainer" for status in self.directory.alive().values())

    def watch_writes(self, user: WeightUser) -> None:
        """Announce each later change of the working weights to `user`."""
        self._weight_user = user

    def before_write(self, fragment: int) -> None:
        """Announce that the working weights of that fragment are about to change."""
        if self._weight_user is not None:
            self._weight_user.before_write(fragment)

    def use_journal(self, journal: ContributionJournal | None) -> None:
        """Record each later contribution in this journal, or in none."""
        self._journal = journal

    async def note_contribution(self, fragment: int, contribution: OfferedContribution) -> None:
        """Record a contribution in the journal, if there is one. Raises PeerRefused if it must not be sent."""
        if self._journal is not None:
            await self._journal.note_contribution(fragment, contribution.record())

    def require_texts(self, texts: RequiredTexts) -> None:
        """Commit no later round that leaves out one of these texts."""
        self._texts = texts

    def lacks_text(self, absent: Collection[str]) -> bool:
        """Return whether a round without these peers would leave out a required text."""
        return self._texts is not None and self._texts.lacks_text(absent)

    def has_personal_texts(self) -> bool:
        """Return whether a member has brought a text. The shares of the texts then set the peers' speeds."""
        amendment = self.amendments.newest
        return amendment is not None and not all(text.is_shared for text in amendment.texts)

    def peers_read_one_text(self) -> bool:
        """Return whether all peers train on the same text. False if some peer has a text of its own, which changes the
        scope of its loss."""
        statuses = self.directory.alive().values()
        scopes = {status.health.record.scope for status in statuses if status.health and not status.stands_by}
        return len(scopes) <= 1 and not self.has_personal_texts()

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start work in the background. It is cancelled when the peer stops."""
        return self.tasks.spawn(coroutine)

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
        """Return the bytes that were sent and received on all links since the last call, for any purpose.

        Their sum over the events of a run is all its traffic with other peers, except the DHT's."""
        sent_before, received_before = self._bytes_before
        sent = self.endpoint.bytes_sent
        received = self.endpoint.bytes_received
        self._bytes_before = sent, received
        return sent - sent_before, received - received_before


async def _run_now[T](function: Callable[[], T]) -> T:
    return function()

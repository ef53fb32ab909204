"""This peer's links to all others, dialed when they are needed, and the methods that others may call.

Every link starts with `hello` in both directions (greeting.py). Two processes with one identity would each get half of
the streams, so the second one is refused here while the first is alive. Clocks are compared here because the DHT
records of a peer whose clock is seconds off expire at the wrong time for all others.
"""

import asyncio
import contextlib
import math
import secrets
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

from swarm.errors import NetworkError, PeerGone, PeerRefused
from swarm.network.access.membership import NOT_ADMITTED, Membership
from swarm.network.transport.bandwidth import BandwidthEstimator
from swarm.network.transport.body_budget import BodyBudget
from swarm.network.transport.connection_limits import has_capacity
from swarm.network.transport.daemon import Daemon
from swarm.network.transport.direct_streams import failure_reason, open_stream
from swarm.network.transport.greeting import (
    Mismatches,
    other_protocol,
    other_protocol_in,
    read_greeting,
    write_greeting,
)
from swarm.network.transport.incoming_requests import Answer, RemoteMethod
from swarm.network.transport.link import ByteWriter, Link
from swarm.network.transport.peer_lookup import NOBODY, PeerLookup
from swarm.network.transport.throttle import Throttle
from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.network.wire.call_rates import CallRate, CallRates
from swarm.network.wire.frames import ByteReader

PROTOCOL = "/swarm/1"
CROSSED = "handshake message"
"""Words in libp2p's error after two peers dialed each other at the same moment. Both dial from the port that they
listen on, so they get one TCP connection, on which both begin the handshake"""
BACKOFF = "dial backoff"
"""Words in libp2p's error soon after any dial that failed: the two DHTs' dials have crossed, or that peer is dead"""
DIAL_AGAIN_S = (5.2, 6.2)
"""The delay before redialing after crossed dials, for the lower and the higher peer id. libp2p backs off for 5 s"""
MAX_DIALS_AGAIN = 3
"""Dials can cross again, since the two peers may not have noticed it at the same time"""
HELLO_S = 10.0
HELLOS = CallRate(2.0, burst=50)
SAME_IDENTITY = "this identity is in use"
TWIN_ALIVE_S = 5.0
"""A peer heard from within this time is alive (heartbeats come every 1.5 s)"""

Dial = Callable[[str, list[str]], Coroutine[Any, Any, Link]]
"""Opens a link, given a peer id and addresses"""


class Endpoint:
    """Opens and accepts the links to other peers, and carries calls over them.

    `max_upload` is in bytes per second, for all links together. Only the run's own protocol asks `peers` where to dial.
    """

    def __init__(
        self,
        daemon: Daemon,
        peer_id: str,
        *,
        clock: Callable[[], float],
        budget: BodyBudget,
        peers: PeerLookup = NOBODY,
        max_upload: float = math.inf,
        membership: Membership,
        protocol: str = PROTOCOL,
        mismatches: Mismatches | None = None,
    ) -> None:
        self.peer_id = peer_id
        self.session = secrets.token_hex(8)
        self.skews_s: dict[str, float] = {}
        """Each peer's clock minus the local one, reduced by the uncertainty that message delay causes"""
        self._peers = peers
        self._on_link_closed: list[Callable[[str], None]] = []
        self._on_dialed: list[Callable[[str], None]] = []
        self.membership = membership
        self.mismatches = mismatches or Mismatches()
        self.p2p = daemon.p2p
        self._clock = clock
        self.protocol = protocol
        self.hints: dict[str, int] = {}
        """The hints that are sent with each hello"""
        self.dial: Dial = self.dial_directly
        """How `link_to` gets a new link; nat/dial_chain.py adds forwarders and the relay"""
        self._links: defaultdict[str, list[Link]] = defaultdict(list)
        self._dialing: dict[str, asyncio.Future[Link]] = {}
        self._backing_off: set[str] = set()
        """Peers that will be dialed again, with no caller waiting for it"""
        self._methods: dict[str, RemoteMethod] = {"hello": RemoteMethod(self._on_hello, HELLOS)}
        self._budget = budget
        self._rates = CallRates()
        self._lines = (BandwidthEstimator(), BandwidthEstimator())
        self._throttle = Throttle(max_upload)
        self._closed_bytes = [0, 0]
        self.forwarded_bytes = 0
        """The bytes received from one peer and sent on to another"""
        self.answered_bytes = Counter[str]()
        """The bytes in the bodies of this peer's answers, by method"""
        self._background = BackgroundTasks()
        daemon.protect_links(self.linked_peers)

    async def start(self) -> None:
        await self.p2p.add_binary_stream_handler(self.protocol, self._on_stream)

    def register_handler(
        self,
        method: str,
        handler: Callable[[Link, dict[str, Any], bytes], Awaitable[Answer]],
        *,
        rate: CallRate,
        max_body: int = 0,
        steady: bool = False,
    ) -> None:
        """Let others call `method`, each at most at this rate. `handler(link, header, body)` returns the answer's
        header and body, or raises NetworkError."""

        async def counting(link: Link, header: dict[str, Any], body: bytes) -> Answer:
            answer = await handler(link, header, body)
            self.answered_bytes[method] += len(answer[1])
            return answer

        self._methods[method] = RemoteMethod(counting, rate, max_body, steady)

    def subscribe(
        self, *, on_link_closed: Callable[[str], None] | None = None, on_dialed: Callable[[str], None] | None = None
    ) -> None:
        """Register callbacks. `on_link_closed(peer_id)` is called when the last link to a peer has closed,
        `on_dialed(peer_id)` when this peer has opened one."""
        self._on_link_closed += [on_link_closed] if on_link_closed is not None else []
        self._on_dialed += [on_dialed] if on_dialed is not None else []

    @property
    def bytes_sent(self) -> int:
        return self._closed_bytes[0] + self.forwarded_bytes + sum(link.bytes_sent for link in self._all_links())

    @property
    def bytes_received(self) -> int:
        return self._closed_bytes[1] + self.forwarded_bytes + sum(link.bytes_received for link in self._all_links())

    def limit_upload(self, bytes_per_s: float) -> None:
        self._throttle.set_rate(bytes_per_s)

    def share_upload_limit(self, other: Endpoint) -> None:
        """Count this endpoint's bytes towards the other one's limit. Call it before the first link."""
        self._throttle = other._throttle

    async def wait_to_forward(self, size: int) -> None:
        """Count bytes that are forwarded for other peers, and wait until the upload limit allows them."""
        now = asyncio.get_running_loop().time()
        await asyncio.sleep(self._throttle.reserve(size, now) - now)
        self.forwarded_bytes += size

    def direct_link(self, peer_id: str) -> Link | None:
        """The link that calls to this peer use, unless it is forwarded."""
        link = self._best_link(peer_id)
        return link if link is not None and not link.is_forwarded else None

    def linked_forwarders(self) -> list[str]:
        """Directly linked peers that forward links."""
        links = map(self.direct_link, list(self._links))
        return [link.peer_id for link in links if link and link.hints.get("forwards") and not link.is_silent]

    def link_maddrs(self) -> list[str]:
        """The address that each link comes from."""
        return [link.observed_maddr for link in self._all_links()]

    def hints_heard(self, key: str) -> list[int]:
        """The value of the hint `key` on each greeted link; 0 where it is missing."""
        return [link.hints.get(key, 0) for link in self._all_links() if link.greeted]

    def close_unused(self, peer_id: str, *, since: float) -> None:
        """Close the links to a peer that have no calls, and on which nothing has arrived since this time."""
        for link in self._links.get(peer_id, ()):
            if link.last_heard < since and not link.has_calls:
                link.close("unused")

    def is_linked(self, peer_id: str) -> bool:
        return self._best_link(peer_id) is not None

    def is_responsive(self, peer_id: str) -> bool:
        """Whether a link to that peer has received data recently."""
        return any(
            link.greeted and not link.closed.is_set() and not link.is_silent for link in self._links.get(peer_id, ())
        )

    def mark_silent(self, peer_id: str) -> None:
        """Fail the calls that wait for a peer now instead of at their deadlines. Call it when the peer's heartbeats
        have stopped."""
        for link in list(self._links.get(peer_id, ())):
            link.mark_silent()

    def observed_maddr(self, peer_id: str) -> str | None:
        """The address that a linked peer's connection comes from."""
        link = self._best_link(peer_id)
        return link.observed_maddr if link else None

    def waiting_bytes(self, peer_id: str) -> int:
        """Bytes of message bodies that are queued here for that peer."""
        return sum(link.waiting_bytes for link in self._links.get(peer_id, ()) if not link.closed.is_set())

    def round_trip_s(self, peer_id: str) -> float:
        """The shortest round trip to that peer; infinite if it is unknown."""
        return min((link.round_trip_s for link in self._links.get(peer_id, ())), default=float("inf"))

    def last_heard(self, peer_id: str) -> float:
        """When anything last arrived from that peer, by the event loop's clock."""
        return max((link.last_heard for link in self._links.get(peer_id, ())), default=float("-inf"))

    def is_guest(self, peer_id: str) -> bool:
        """Whether that peer is a member's command that only observes the run."""
        return any(self.membership.is_guest(link.ticket) for link in self._links.get(peer_id, ()))

    def links_to_end(self) -> list[Link]:
        """Links to peers that the current access rules do not admit."""
        return [
            link
            for link in self._all_links()
            if link.greeted and not link.closed.is_set() and self.membership.admit_caller(link.peer_id, link.ticket)
        ]

    def linked_peers(self) -> list[str]:
        return [peer_id for peer_id in list(self._links) if self.is_linked(peer_id)]

    async def call(
        self,
        peer_id: str,
        method: str,
        header: dict[str, Any] | None = None,
        body: bytes = b"",
        *,
        deadline_s: float,
        max_answer: int = 0,
        maddrs: Iterable[str] = (),
        steady: bool = False,
        on_header: Callable[[dict[str, Any]], None] = lambda header: None,
    ) -> Answer:
        """Call a method of one peer, over an open link or a new one; see `Link.call`. Raises PeerGone or
        PeerRefused."""
        link = await self.link_to(peer_id, maddrs=maddrs)
        return await link.call(
            method, header, body, deadline_s=deadline_s, max_answer=max_answer, steady=steady, on_header=on_header
        )

    async def notify(
        self,
        peer_id: str,
        method: str,
        header: dict[str, Any] | None = None,
        body: bytes = b"",
        *,
        deadline_s: float,
        maddrs: Iterable[str] = (),
    ) -> None:
        """Send a message that gets no answer; see `Link.notify`. Raises PeerGone."""
        link = await self.link_to(peer_id, maddrs=maddrs)
        await link.notify(method, header, body, deadline_s=deadline_s)

    async def link_to(self, peer_id: str, *, maddrs: Iterable[str] = ()) -> Link:
        """The link to a peer, which is dialed once even when many callers want it at the same time. Raises PeerGone
        with the reason. `maddrs` are needed only for a peer that the directory does not know."""
        if link := self._best_link(peer_id):
            return link
        if peer_id not in self._dialing:
            self._start_dialing(peer_id, list(maddrs))
        return await asyncio.shield(self._dialing[peer_id])

    def _start_dialing(self, peer_id: str, maddrs: list[str]) -> None:
        """`_dialing` gets the link that is ready first: this one, or one that the other side has dialed."""
        first: asyncio.Future[Link] = asyncio.get_running_loop().create_future()
        self._dialing[peer_id] = first
        task = asyncio.create_task(self.dial(peer_id, maddrs))
        self._background.spawn(task)

        def dialed(done: asyncio.Task[Link]) -> None:
            error = None if done.cancelled() else done.exception()
            if first.done():
                return
            del self._dialing[peer_id]
            if done.cancelled():
                first.cancel()
            elif error is not None:
                first.set_exception(error)
                first.exception()  # marks it as retrieved, also when no caller waits any more
            else:
                first.set_result(done.result())

        task.add_done_callback(dialed)

    async def dial_directly(self, peer_id: str, maddrs: list[str]) -> Link:
        """Open a new link without a forwarder. Raises PeerGone or PeerRefused."""
        if peer_id == self.peer_id:
            raise PeerGone("that is this peer itself")
        if self.membership.is_removed(peer_id):
            raise PeerGone("that peer was removed from the run")
        try:
            if self.protocol == PROTOCOL:
                maddrs = await self._peers.find_maddrs(peer_id, maddrs)
        except Exception as error:
            raise PeerGone(f"cannot reach {peer_id[:80]}", why=failure_reason(error)) from None
        try:
            return await self._open_link(peer_id, maddrs)
        except PeerGone as error:
            if CROSSED in error.why:  # that peer is alive, so callers wait for it
                return await self._dial_again(peer_id, maddrs)
            if BACKOFF in error.why and peer_id not in self._backing_off and not self._peers.takes_part(peer_id):
                self._backing_off.add(peer_id)
                self._background.spawn(self._dial_after_backoff(peer_id, maddrs))
            raise

    async def _open_link(self, peer_id: str, maddrs: list[str]) -> Link:
        return await self.greet(peer_id, *await open_stream(self.p2p, peer_id, maddrs, self.protocol))

    async def greet(self, peer_id: str, reader: ByteReader, writer: ByteWriter, observed_maddr: str) -> Link:
        """Create a link from an authenticated stream that this peer has opened. Raises PeerGone or PeerRefused."""
        link = self._add(peer_id, reader, writer, observed_maddr)
        asked = self._clock()

        def greet(answer: dict[str, Any]) -> None:  # at once, because the other side's first request may follow it
            answered = self._clock()
            self._greeted(link, answer, (asked + answered) / 2, unsure_s=(answered - asked) / 2)

        try:
            await link.call("hello", self._hello(asked), deadline_s=HELLO_S, on_header=greet)
        except BaseException as error:
            link.close("no greeting")
            if (number := other_protocol_in(str(error))) is not None:
                raise PeerRefused(self.mismatches.note(peer_id, number, observed_maddr)) from None
            self.membership.note_refusal(peer_id, str(error))
            raise
        for on_dialed in self._on_dialed:
            on_dialed(peer_id)
        return link

    async def _dial_again(self, peer_id: str, maddrs: list[str], tries: int = MAX_DIALS_AGAIN) -> Link:
        await asyncio.sleep(DIAL_AGAIN_S[self.peer_id > peer_id])
        try:
            return self._best_link(peer_id) or await self._open_link(peer_id, maddrs)
        except PeerGone as error:
            if tries > 1 and (CROSSED in error.why or BACKOFF in error.why):
                return await self._dial_again(peer_id, maddrs, tries - 1)
            raise

    async def _dial_after_backoff(self, peer_id: str, maddrs: list[str]) -> None:
        """A peer that others have only named gets one dial a minute (peer_table.py), and rounds need it sooner."""
        with contextlib.suppress(NetworkError):
            await self._dial_again(peer_id, maddrs)
        self._backing_off.remove(peer_id)

    async def _on_stream(self, info: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accept(info.peer_id.to_base58(), reader, writer, str(info.addr))

    def accept(self, peer_id: str, reader: ByteReader, writer: ByteWriter, observed_maddr: str) -> Link | None:
        """Create a link from an authenticated stream that another peer has opened, or close it if there is no room."""
        if not has_capacity(peer_id, observed_maddr, self._all_links(), is_known=self._peers.takes_part):
            writer.transport.abort()
            return None
        link = self._add(peer_id, reader, writer, observed_maddr)
        asyncio.get_running_loop().call_later(HELLO_S, _close_unless_greeted, link)
        return link

    async def _on_hello(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        if (number := other_protocol(header)) is not None:
            self.mismatches.note(link.peer_id, number, link.observed_maddr)
        now = asyncio.get_running_loop().time()
        for other in self._links.get(link.peer_id, ()):
            alive = not other.closed.is_set() and now - other.last_heard < TWIN_ALIVE_S
            if other is not link and alive and other.greeted and other.session != header.get("session"):
                raise PeerRefused(SAME_IDENTITY)
        self._greeted(link, header, self._clock())
        return self._hello(self._clock()), b""

    def _hello(self, now: float) -> dict[str, Any]:
        ticket = self.membership.credential(self.peer_id)
        hints = self.hints | {"keyless": int(self.membership.keys.is_keyless)}
        return write_greeting(session=self.session, now=now, ticket=ticket, hints=hints)

    def _greeted(self, link: Link, header: dict[str, Any], now: float, *, unsure_s: float = 0.0) -> None:
        """`now`: the local time, give or take `unsure_s`, at which the other side read its own. On a busy
        machine an answer takes seconds, and clocks cannot be compared more exactly than that."""
        greeting = read_greeting(header)  # after a refusal the dialer closes the link, or this side after `HELLO_S`
        self.mismatches.forget(link.peer_id)
        link.ticket = greeting.ticket
        link.hints = greeting.hints
        if reason := self.membership.admit_caller(link.peer_id, link.ticket):
            raise PeerRefused(f"{NOT_ADMITTED}: {reason}")
        link.session = greeting.session
        link.greeted = True
        awaited = self._dialing.pop(link.peer_id, None)
        if awaited is not None and not awaited.done():
            awaited.set_result(link)
        skew_s = greeting.time - now
        self.skews_s[link.peer_id] = math.copysign(max(0.0, abs(skew_s) - unsure_s), skew_s)

    def _add(self, peer_id: str, reader: ByteReader, writer: ByteWriter, observed_maddr: str) -> Link:
        link = Link(
            peer_id,
            reader,
            writer,
            self._methods,
            observed_maddr,
            membership=self.membership,
            budget=self._budget,
            rates=self._rates,
            lines=self._lines,
            throttle=self._throttle,
        )
        self._links[peer_id].append(link)
        self._background.spawn(self._forget_when_closed(link))
        return link

    async def _forget_when_closed(self, link: Link) -> None:
        await link.closed.wait()
        self._links[link.peer_id].remove(link)
        self._closed_bytes[0] += link.bytes_sent
        self._closed_bytes[1] += link.bytes_received
        if not self._links[link.peer_id]:
            del self._links[link.peer_id]
        if link.greeted and not self.is_linked(link.peer_id):
            self.skews_s.pop(link.peer_id, None)
            for on_link_closed in self._on_link_closed:
                on_link_closed(link.peer_id)

    def _best_link(self, peer_id: str) -> Link | None:
        """The newest open link; one that is not silent is preferred, and then a direct one."""
        links = [link for link in reversed(self._links.get(peer_id, ())) if link.greeted and not link.closed.is_set()]
        return min(links, key=lambda link: (link.is_silent, link.is_forwarded), default=None)

    def _all_links(self) -> list[Link]:
        return [link for links in self._links.values() for link in links]

    async def stop(self) -> None:
        for link in self._all_links():
            link.close("leaving")
        await self._background.stop()


def _close_unless_greeted(link: Link) -> None:
    if not link.greeted:
        link.close("it did not say hello")

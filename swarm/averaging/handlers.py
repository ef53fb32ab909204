"""Request handlers: invitations to rounds, and requests for commits, results and states.

Every request is validated first (I4). Requests that arrive while this peer is joining are refused.
"""

import asyncio
import contextlib
from typing import Any

from swarm.averaging.catch_up.backlog import Backlog
from swarm.averaging.catch_up.donor import Donor
from swarm.averaging.catch_up.latecomers import CatchUpNotice, Latecomers
from swarm.averaging.catch_up.replay import replay_commits
from swarm.averaging.commits.history import CommitHistory
from swarm.averaging.commits.messages import Commit, RoundInvitation, RoundProposal
from swarm.averaging.context import RoundContext
from swarm.averaging.fragment import FragmentAverager
from swarm.averaging.held import HeldFragments
from swarm.averaging.round.deadlines import MIN_REPLY_S
from swarm.averaging.spares.serving import StoredStates
from swarm.averaging.state.credit import split_credit
from swarm.codec import byte_floats
from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire import records
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Contact
from swarm.store.server import STATE, ObjectSource, Server

CATCH_UP_S = 5.0
"""The time for an invited peer to catch up before the round proceeds without it."""
COMING_S = MIN_REPLY_S / 2
"""A peer that needs longer to answer a proposal, because of long microbatches or a catch-up, sends `coming` first."""

ROUNDS_PER_S, MOST_ROUNDS_PER_S = 10.0, 200.0
"""Rate limits on one peer's proposals: per fragment, and in total or in a `sync` run. They are twice what its scheduler
and its CPU can reach."""
PARTS_PER_ROUND, MOST_PARTS = 4, 512
"""Messages of one peer in a round, one for each part: the usual number, and a burst for several rounds of large
fragments."""
RESULTS = CallRate(1000.0, burst=1000)
"""A peer that is behind fetches the results of many small rounds at once."""


class RequestHandlers(ObjectSource):
    """Answers other peers' requests to the averager.

    `spares` are copies of fragments that this peer does not hold. Their states and commits are served as well."""

    def __init__(
        self,
        context: RoundContext,
        fragments: HeldFragments,
        spares: StoredStates | None,
        latecomers: Latecomers,
        backlog: Backlog,
    ) -> None:
        super().__init__()
        (context.server or Server(context.endpoint)).share(STATE, self)
        self._context = context
        self._fragments = fragments
        self._spares = spares
        self._latecomers = latecomers
        self._backlog = backlog
        self._introducing: asyncio.Task[None] | None = None

    def register(self) -> None:
        """Register the handlers of all requests. Call it again when a fragment was added: the largest one held bounds
        what others may send."""
        endpoint = self._context.endpoint
        numels = [fragment.applier.layout.numel for fragment in self._fragments.values()]
        largest = 4 * max(numels, default=0) + 1024
        run = self._context.run
        usual = min(ROUNDS_PER_S * run.fragments, MOST_ROUNDS_PER_S)
        rounds = MOST_ROUNDS_PER_S if run.averaging.method.is_lockstep else usual
        each_round = CallRate(rounds, burst=int(2 * rounds))
        each_part = CallRate(PARTS_PER_ROUND * rounds, burst=MOST_PARTS + int(PARTS_PER_ROUND * rounds))
        endpoint.register_handler("open", self._on_open, rate=each_round)
        endpoint.register_handler("coming", self._on_coming, rate=each_round)
        endpoint.register_handler("push", self._on_push, rate=each_part, max_body=largest)
        endpoint.register_handler("resend", self._on_resend, rate=each_part)
        endpoint.register_handler("reduce", self._on_reduce, rate=each_part)
        endpoint.register_handler("reduced", self._on_reduced, rate=each_part, max_body=largest)
        endpoint.register_handler("work", self._on_work, rate=each_part)
        endpoint.register_handler("abort", self._on_abort, rate=each_round)
        endpoint.register_handler("commit", self._on_commit, rate=each_round)
        endpoint.register_handler("commits", self._on_commits, rate=each_part)
        endpoint.register_handler("result", self._on_result, rate=RESULTS)
        endpoint.register_handler("knows", self._on_knows, rate=each_part)
        endpoint.register_handler("credit", self._on_credit, rate=each_part)
        endpoint.register_handler("catching_up", self._on_catching_up, rate=each_round)
        endpoint.register_handler("downloaded", self._on_downloaded, rate=each_round)
        endpoint.register_handler("roster_notice", self._on_notice, rate=CallRate(run.fragments, 4 * run.fragments))

    def _index(self, header: dict[str, Any]) -> int:
        index = header.get("fragment")
        if type(index) is not int or not 0 <= index < self._context.run.fragments:  # True is an int
            raise BadMessage("there is no such fragment")
        if not self._fragments.is_serving:
            raise PeerRefused("this peer is still joining")
        return index

    def _fragment(self, header: dict[str, Any]) -> FragmentAverager:
        index = self._index(header)
        fragment = self._fragments.get(index)
        if fragment is None:
            raise PeerRefused(f"this peer does not hold fragment {index}")
        if not fragment.lifecycle.takes_part:
            raise PeerRefused(f"this peer is still downloading fragment {index}")
        if fragment.applier.is_damaged:
            raise PeerRefused(f"this peer is repairing fragment {index}")
        return fragment

    def _spares_for(self, header: dict[str, Any]) -> StoredStates | None:
        """Return the spare copies if the request is for one of them, or None if it is for a fragment that this peer
        holds."""
        index = self._index(header)
        spares = self._spares
        fragment = self._fragments.get(index)
        held = fragment is not None and fragment.lifecycle.takes_part
        return spares if spares is not None and not held and spares.has(index) else None

    async def _donor(self, header: dict[str, Any]) -> Donor:
        spares = self._spares_for(header)
        return await spares.donor(header["fragment"]) if spares is not None else self._fragment(header).donor

    def _history(self, header: dict[str, Any]) -> CommitHistory:
        spares = self._spares_for(header)
        return spares.history(header["fragment"]) if spares is not None else self._fragment(header).applier.history

    async def _on_open(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        invitation = records.parse(RoundInvitation, header)
        proposal = invitation.proposal
        fragment = self._fragment({"fragment": proposal.fragment})
        proposal.check(fragment.applier.layout.num_blocks)
        if proposal.opener != link.peer_id or self._context.keypair.peer_id not in proposal.members:
            raise BadMessage("a proposal with the wrong sender or recipient")
        if self._backlog.is_long(fragment.index) and fragment.ledger.state.version < proposal.version - 1:
            raise PeerRefused("this peer is still catching up")
        coming = self._context.spawn(self._say_that_it_comes(proposal))
        try:
            return await self._take_part(fragment, invitation, link), b""
        finally:
            coming.cancel()

    async def _say_that_it_comes(self, proposal: RoundProposal) -> None:
        await asyncio.sleep(COMING_S)
        with contextlib.suppress(NetworkError):
            header = {"fragment": proposal.fragment, "id": proposal.id}
            await self._context.notify(proposal.opener, "coming", header, b"", COMING_S)

    async def _take_part(self, fragment: FragmentAverager, invitation: RoundInvitation, link: Link) -> dict[str, Any]:
        proposal = invitation.proposal
        directory = self._context.directory
        opener = link.peer_id
        if opener not in directory.alive():  # in a crowd no peer knows all others, and only holders may open rounds
            directory.add_gossip([Contact(peer_id=opener, maddrs=[])], source=opener)
            await directory.exchange_status(opener)
        if fragment.ledger.state.version < proposal.version - 1:
            limit_s = CATCH_UP_S + fragment.rounds.member.stragglers.extra_s([opener])
            with contextlib.suppress(TimeoutError, NetworkError):
                async with asyncio.timeout(min(limit_s, proposal.push_s / 2)):
                    await replay_commits(fragment.applier, link.peer_id)
            if fragment.ledger.state.version < proposal.version - 1 and opener in fragment.applier.known:
                self._context.delays.measure([opener])
        state = fragment.ledger.state
        before = proposal.version - 1
        if state.version > before or (state.version == before and state.digest != proposal.base):
            return {"elsewhere": True}
        reason = fragment.rounds.member.refuse_reason(proposal)
        if reason is not None:
            raise PeerRefused(reason)
        directory.add_gossip([c for c in invitation.contacts if c.peer_id in proposal.members], source=opener)
        if self._introducing is None or self._introducing.done():  # one at a time, or proposals could flood the DHT
            self._introducing = self._context.spawn(directory.contact_by_id(proposal.members, source=opener))
        return await fragment.rounds.take_part(proposal)

    async def _on_coming(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        self._fragment(header).rounds.opener.invitations.on_coming(header.get("id"), link.peer_id)
        return {}, b""

    async def _on_push(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        await self._fragment(header).rounds.member.reducer.receive_contribution(header, body, sender=link.peer_id)
        return {}, b""

    async def _on_resend(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        await self._fragment(header).rounds.member.resend(header, reducer=link.peer_id)
        return {}, b""

    async def _on_reduce(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return await self._fragment(header).rounds.member.reducer.reduce(header, asker=link.peer_id), b""

    async def _on_reduced(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        self._fragment(header).rounds.member.receive_result(header, body, sender=link.peer_id)
        return {}, b""

    async def _on_work(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return self._fragment(header).rounds.member.reducer.archive.answer(header)

    async def _on_abort(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        self._fragment(header).rounds.member.abort(header.get("id"), by=link.peer_id)
        return {}, b""

    async def _on_commit(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        commit = records.parse(Commit, header.get("commit"))
        fragment = self._fragment({"fragment": commit.proposal.fragment})
        if commit.proposal.version - fragment.ledger.state.version in (0, 1):  # others are not worth their signatures
            self._context.spawn(self._consider(fragment, commit, link.peer_id))
        return {}, b""

    async def _consider(self, fragment: FragmentAverager, commit: Commit, source: str) -> None:
        with contextlib.suppress(NetworkError):  # the next status brings it up again
            await fragment.applier.try_apply(commit, source=source)

    async def _on_commits(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return {}, self._history(header).answer(header)

    async def _on_result(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        wanted = str(header.get("hash"))
        data = self._context.results.get(wanted)
        for fragment in list(self._fragments.values()):
            data = data or await fragment.applier.results.log.read(wanted)
        if data is None:
            raise PeerRefused("this peer does not have those bytes")
        self._latecomers.on_served(len(data))
        with self._context.using_disk():
            return {}, data[:]

    async def manifest(self, link: Link, header: dict[str, Any]) -> Answer:
        donor = await self._donor(header)
        await donor.open(header.get("digest"))
        return donor.manifest(header.get("digest"))

    async def chunk(self, link: Link, header: dict[str, Any]) -> Answer:
        data = await (await self._donor(header)).chunk(header.get("digest"), header.get("index"))
        self._latecomers.on_served(len(data))
        return {}, byte_floats.pack(data)

    async def _on_catching_up(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        notice = records.parse(CatchUpNotice, header)
        self._latecomers.on_notice(link.peer_id, notice.fragments)
        for index, digest in zip(notice.fragments, notice.digests, strict=False):
            with contextlib.suppress(PeerRefused):
                fragment = self._fragment({"fragment": index})
                fragment.applier.results.log.keep(link.peer_id)
                if digest is not None:
                    await fragment.donor.open(digest)
                    fragment.donor.keep(digest, link.peer_id)
        return {}, b""

    async def _on_downloaded(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        self._fragment(header).donor.release(header.get("digest"), link.peer_id)
        return {}, b""

    async def _on_credit(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        state = (await self._donor(header)).state(header.get("digest"))
        page, rest = split_credit(state.credit)
        doubts = state.control.agreement.model_dump(exclude={"averages"}, exclude_defaults=True)
        return {"credit": page, **doubts}, rest if header.get("all") is True else b""

    async def _on_notice(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return {}, self._fragment(header).roster_watch.encoded_notice()

    async def _on_knows(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        version = header.get("version")
        digest = header.get("digest")
        if not isinstance(version, int) or not isinstance(digest, str):
            raise BadMessage("a tip without version and digest")
        if header.get("keep") is True:
            with contextlib.suppress(PeerRefused):  # others may have it
                (await self._donor(header)).keep(digest)
        return {"known": self._history(header).attests(version, digest)}, b""

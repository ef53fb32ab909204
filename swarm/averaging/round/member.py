"""A member of a round contributes its drift part by part, and receives the results (see protocol.py).

A peer is in one round of a fragment at a time. Of two openers every peer prefers the same, so that there is one whole
round and not two halves.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Mapping
from functools import cache, partial
from itertools import chain
from typing import Any

import torch

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.attendance import JoinedRound
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.commits.messages import (
    BUSY_REASON,
    Commit,
    Contributor,
    PartResult,
    RoundProposal,
    contributors_of,
    member_message,
    push_message,
)
from swarm.averaging.context import RoundContext
from swarm.averaging.decisions import finality
from swarm.averaging.decisions.shares import MAX_SHARE
from swarm.averaging.round import admission
from swarm.averaging.round.deadlines import OpenerPatience
from swarm.averaging.round.in_parts import ContributionEncoder
from swarm.averaging.round.inbox import ResultInbox
from swarm.averaging.round.reducer import PartReducer
from swarm.averaging.round.timing import RoundTiming
from swarm.averaging.state import policy
from swarm.averaging.state.contribution import OfferedContribution
from swarm.codec.quantise import ValuesNotFinite
from swarm.errors import BadMessage, NetworkError, PeerGone, PeerRefused
from swarm.events import Warning
from swarm.host.blobs import Blob, sha256_of
from swarm.network.wire import records
from swarm.network.wire.background_tasks import shield
from swarm.network.wire.records import Status

PUSH_RETRY_S = 0.5
"""The delay before a contribution is sent again after its link closed."""
OVER = "that proposal is over"
KEPT_OVER = 16
MAX_ID = 64
MAX_TAKEN = 256
"""The newest proposals of one version are remembered. More are not refused, or one peer could stop all rounds."""


class Member:
    """Contributes this peer's drift of one fragment to the rounds that it joins."""

    def __init__(self, context: RoundContext, applier: CommitApplier, holdings: Holdings) -> None:
        self._context = context
        self._applier = applier
        self._holdings = holdings
        self._fragment = applier.fragment
        self._layout = applier.layout
        self._attendance = applier.attendance
        self._me = context.keypair.peer_id
        self.timing = RoundTiming(applier)
        self.stragglers = self.timing.stragglers
        self.uplinks = self.timing.uplinks
        self.inbox = ResultInbox(applier, self.timing)
        self.reducer = PartReducer(context, applier, self.inbox)
        self._joined: dict[str, tuple[int, asyncio.Task[dict[str, Any]]]] = {}
        """For each proposal of the next version that this peer has joined, that version and the peer's answer."""
        self._was_broken = False
        """Whether the last contribution was not finite."""
        self._patience = OpenerPatience()
        self._over: deque[tuple[str, str]] = deque(maxlen=KEPT_OVER)
        """(id, opener) of aborted proposals, since an abort may arrive before its invitation."""

    def refuse_reason(self, proposal: RoundProposal) -> str | None:
        """Return why this peer cannot take part, or None if it can. Raises BadMessage for an invalid amendment."""
        state = self._applier.ledger.state
        if proposal.version != state.version + 1 or proposal.base != state.digest:
            return f"this peer is at version {state.version}"
        if not proposal.has_right_bits(self._applier.run, state.tokens):
            return "that round has a different bit width"
        if not proposal.has_right_seating(state):
            return "that round has a different roster"
        self._context.amendments.check_proposal(proposal, state)
        if self._is_final(proposal):
            return "the run is complete"
        if self._context.is_returning:  # its signature could outvote commits that it lacks
            return "this peer waits for a newer model"
        if proposal.opener != self._me:
            reason = self._distrusts(proposal)
            if reason is not None:
                return reason
        if proposal.opener != self._me and not self._holdings.has_room_for(self._fragment):
            return f"{BUSY_REASON} with the round of another fragment: no memory for both"
        current = self.proposal
        if current is not None and self.in_round() and self._goes_first(current, proposal):
            return f"{BUSY_REASON} with the round of {current.opener[-6:]}"
        return None

    def _goes_first(self, one: RoundProposal, other: RoundProposal) -> bool:
        """Only the two proposals and the state decide. Peers measure different delays, and two openers that went by
        their own measurements would refuse each other for as long as a line is busy."""
        if one.opener == other.opener:
            return False
        order = admission.opener_order(self._applier.ledger.state, [one.opener, other.opener])
        return (one.is_slow, order.index(one.opener)) < (other.is_slow, order.index(other.opener))

    def _is_final(self, proposal: RoundProposal) -> bool:
        return finality.is_final(self._context.run, self._applier.ledger.state, proposal.amendment)

    def _distrusts(self, proposal: RoundProposal) -> str | None:
        """Why this peer does not take part in another's proposal, whatever its rank."""
        statuses = self._context.directory.alive()
        now = asyncio.get_running_loop().time()
        status = statuses.get(proposal.opener)
        if status is None or status.tip(self._fragment) is None:
            return "only holders of the fragment open its rounds"
        if self._context.reputation.is_caught(proposal.opener):
            return "its work has failed verification"
        if not self._applier.known.may_lead(proposal.opener) and self._has_known_leaders(statuses):
            return "a known contributor will open it"
        if admission.has_too_many_guests(self._context, self._applier.ledger.state, proposal):
            return "too many of its members have no seat"
        if not self.stragglers.delay_every_round() and self._patience.refuses(
            proposal.opener, version=proposal.version, limit_s=self.timing.patience_s(proposal), now=now
        ):
            return "its last round did not finish"
        allowed = [proposal.opener, *self._applier.known.proven(proposal.members)]
        blocks: Counter[str] = Counter()
        for part in proposal.parts:
            blocks[proposal.reducer_of(part)] += part.end - part.start
        if blocks.keys() - allowed:
            return "a peer that has not contributed would reduce"
        reaches = {p: statuses[p].reach if p in statuses else "" for p in proposal.members}
        able = [p for p in policy.reachable_by_all(reaches) if p in allowed and (p in statuses or p == self._me)]
        reducers = min(len(able), policy.max_reducers(self._layout.num_blocks))
        if reducers > MAX_SHARE and max(blocks.values()) * reducers > MAX_SHARE * self._layout.num_blocks + reducers:
            return "one member would reduce too much of it"
        return None

    def _has_known_leaders(self, statuses: Mapping[str, Status]) -> bool:
        """Return whether a known contributor is available to open rounds."""
        directory = self._context.directory
        reaches = {self._me: directory.reach} | {
            p: status.reach
            for p, status in statuses.items()
            if status.tip(self._fragment) is not None and not status.leaving and not status.is_dormant
        }
        leaders = policy.reachable_by_all(reaches, others_outbound=directory.heard_of_outbound())
        return any(self._applier.known.may_lead(p) and not self._context.reputation.is_caught(p) for p in leaders)

    def in_round(self) -> bool:
        """Return whether this peer is in a round whose opener is alive."""
        current = self._attendance.current
        if current is None:
            return False
        opener = current.proposal.opener
        now = asyncio.get_running_loop().time()
        if now < current.until + self.stragglers.extra_s([opener]):
            return opener == self._me or self._context.endpoint.is_responsive(opener)
        if not current.is_overdue:
            current.is_overdue = True
            if opener != self._me:
                self._patience.pause(opener, now)
        return False

    def would_join(self, proposal: RoundProposal) -> bool:
        """Return whether `take_part` would make this peer leave its current round for that proposal."""
        return proposal.id not in self._joined and (proposal.id, proposal.opener) not in self._over

    @property
    def proposal(self) -> RoundProposal | None:
        """The proposal that this peer has joined last, until it is aborted or its version is committed."""
        return self._attendance.current.proposal if self._attendance.current is not None else None

    def abort(self, proposal_id: object, *, by: str) -> None:
        """Handle an abort by the opener. Nothing was committed, so the drift is unchanged."""
        if isinstance(proposal_id, str) and len(proposal_id) <= MAX_ID:
            self._over.append((proposal_id, by))
        current = self._attendance.current
        if current is not None and current.proposal.id == proposal_id and current.proposal.opener == by:
            self._give_up_current()

    def _give_up_current(self) -> None:
        """Leave the current round, which has failed. A commit may be on its way all the same, so what was sent is kept.
        Everything else is dropped, or repeated failures would fill the memory."""
        if self._attendance.current is not None:
            proposal_id = self._attendance.current.proposal.id
            self._leave_current()
            self.reducer.drop_contributions(proposal_id)

    def _leave_current(self) -> None:
        current = self._attendance.current
        if current is None:
            return
        for pushing in current.pushing:
            pushing.cancel()  # else it would delay the next round
        after_s = asyncio.get_running_loop().time() - current.began
        self._patience.left(current.proposal.opener, version=current.proposal.version, after_s=after_s)
        self._attendance.current = None

    async def take_part(self, proposal: RoundProposal) -> dict[str, Any]:
        """Contribute to a proposal. Returns the answer to the opener once the drift is encoded; its bytes follow.

        A peer contributes once, however often it is asked: a second contribution would differ from the one that the
        reducers have, and the commit would take more off the drift than is in it. Raises PeerRefused if the proposal
        was aborted."""
        if proposal.id not in self._joined:
            if (proposal.id, proposal.opener) in self._over:
                raise PeerRefused(OVER)
            self._give_up_current()
            now = asyncio.get_running_loop().time()
            current = JoinedRound(proposal, now, now + self.timing.patience_s(proposal))
            self._attendance.current = current
            self.count_opener(proposal)
            contributing = self._context.spawn(self._contribute(current))
            self._joined[proposal.id] = proposal.version, contributing
            if len(self._joined) > MAX_TAKEN:
                del self._joined[next(iter(self._joined))]
        return await shield(self._joined[proposal.id][1])

    def count_opener(self, proposal: RoundProposal) -> None:
        """Tell the other fragments for how long this round occupies the uplinks."""
        now = asyncio.get_running_loop().time()
        transfer_s = self.uplinks.usual_s(proposal)
        self._context.queue.on_round(self._fragment, proposal.version, transfer_s=transfer_s, now=now)

    async def _contribute(self, current: JoinedRound) -> dict[str, Any]:
        """Copy the drift, encode and push it, and answer the opener, as in the diagram of protocol.py.

        It raises PeerRefused if the proposal ends before all parts are encoded."""
        proposal = current.proposal
        ledger = self._applier.ledger
        await self.reducer.expect(proposal)
        if ledger.state.control.is_rolled_back_by(proposal.amendment):
            ledger.discard_drift()  # it may not be finite, and the round's average is not used
            self._context.schedule_at_boundary(ledger.write_pending_updates)
            ledger.trained(int(proposal.opener == self._me))  # a commit needs a contributor
        if ledger.pending_tokens == 0 or self._is_final(proposal) or self.uplinks.passes(proposal):
            self._push_all(current, 0, dict.fromkeys(range(len(proposal.parts)), b""))
            return self._answer(proposal, tokens=0)

        try:
            at_boundary = ledger.contributes_at_boundary
            contribution = await self._compute(partial(self._offer_drift, current), at_boundary=at_boundary)
            await self._context.note_contribution(self._fragment, contribution)

            # Some parts are encoded while those before them are on their way.
            run = self._applier.run
            keep = self._context.states.lasting.keep
            make_encoder = cache(partial(ContributionEncoder, run, self._layout, contribution, proposal.bits, keep))
            waves = policy.waves([part.reducer for part in proposal.parts])
            at_boundary = at_boundary and not isinstance(contribution.values, torch.Tensor)
            if at_boundary:  # each wave would wait for a microbatch
                waves = [[*chain(*waves)]]
            for wave in waves:
                if self._attendance.current is not current:
                    raise PeerRefused(OVER)
                encode = partial(self._encode, proposal, make_encoder, wave, is_last=wave is waves[-1])
                encoded = await self._compute(encode, at_boundary=at_boundary)
                if self._attendance.current is current:  # another round may have come first
                    self._push_all(current, contribution.tokens, encoded)
        except ValuesNotFinite:
            self._discard_broken_drift()
            raise
        except BaseException:
            ledger.withdraw(proposal.id)
            raise
        self._was_broken = False
        return self._answer(proposal, tokens=contribution.tokens)

    def _answer(self, proposal: RoundProposal, *, tokens: int) -> dict[str, Any]:
        """Return the answer to the opener, with this peer's signature for the commit."""
        endorsed = admission.endorsement(self._context, self._applier.ledger.state, proposal)
        signature = self._context.keypair.sign(member_message(proposal.id, tokens, endorsed)).hex()
        return {"tokens": tokens, "signature": signature, "endorsed": endorsed}

    async def _compute[T](self, function: Callable[[], T], *, at_boundary: bool) -> T:
        if at_boundary:
            with self._context.using_disk():
                return await self._context.at_boundary(function)
        return await self._context.compute(function, num_values=self._layout.numel)

    def _discard_broken_drift(self) -> None:
        """A NaN in weights that no text uses leaves the loss finite, but would keep this peer out of every round."""
        self._applier.discard_surplus(resets_optimizer=True)
        if not self._was_broken:
            self._was_broken = True
            self._context.emit(
                Warning(
                    f"training has diverged: this peer's work on fragment {self._fragment} is not finite. It is"
                    " discarded, and training continues from the swarm's weights. If this happens again, lower the"
                    " learning rate or test this computer's memory"
                )
            )

    def _offer_drift(self, current: JoinedRound) -> OfferedContribution:
        """Raises PeerRefused if the proposal has ended, or if this peer has moved to another version, whose drift does
        not belong to this round."""
        proposal = current.proposal
        ledger = self._applier.ledger

        def check() -> None:
            if self._attendance.current is not current or ledger.state.digest != proposal.base:
                raise PeerRefused(OVER)

        limit = self._applier.max_claimed_tokens
        return ledger.contribute(proposal.id, proposal.version, max_tokens=limit, check=check)

    def _encode(
        self, proposal: RoundProposal, make_encoder: Callable[[], ContributionEncoder], wave: list[int], is_last: bool
    ) -> dict[int, Blob]:
        encoder = make_encoder()  # it reads the drift, so it cannot be made on the event loop
        encoded = {index: encoder.encode(proposal.parts[index].start, proposal.parts[index].end) for index in wave}
        if is_last:  # once all of it is sent, it may be in a commit at any moment
            self._applier.ledger.mark_sent(proposal.id, encoder.sent().decode)
        return encoded

    def _push_all(self, current: JoinedRound, tokens: int, encoded: Mapping[int, Blob]) -> None:
        proposal_id = current.proposal.id
        for index, data in encoded.items():
            signature = self._context.keypair.sign(push_message(proposal_id, index, tokens, sha256_of(data))).hex()
            header = dict(fragment=self._fragment, id=proposal_id, part=index, tokens=tokens, signature=signature)
            current.pushing.append(self._context.spawn(self._push(current, header, data)))

    async def _push(self, current: JoinedRound, header: dict[str, Any], data: Blob) -> None:
        proposal = current.proposal
        reducer = proposal.reducer_of(proposal.parts[header["part"]])
        clock = asyncio.get_running_loop().time
        deadline_s = 2 * proposal.push_s * (len(proposal.parts) if self._applier.is_large else 1)
        while clock() < current.until:
            try:
                if reducer == self._me:
                    await self.reducer.receive_contribution(header, data, sender=reducer)
                else:
                    await self._context.notify(reducer, "push", header, data, deadline_s)
                    current.sent[reducer, header["part"]] = header, data
                return
            except PeerGone:  # the round can still succeed over a new link
                await asyncio.sleep(PUSH_RETRY_S)
            except NetworkError:
                return  # the opener sees that it is missing

    async def resend(self, header: dict[str, Any], *, reducer: str) -> None:
        """Repeat a push that its reducer lacks, but only once. Raises NetworkError."""
        current = self._attendance.current
        part = header.get("part")
        if current is None or current.proposal.id != header.get("id") or type(part) is not int:
            return
        if push := current.sent.pop((reducer, part), None):
            await self._context.notify(reducer, "push", *push, current.proposal.push_s)

    def receive_result(self, header: dict[str, Any], data: bytes, *, sender: str) -> None:
        """Keep the result of a reducer until the commit that names it. Raises BadMessage where it does not fit the
        proposal."""
        proposal = self.reducer.proposal(header.get("id"))
        index = header.get("part")
        raw = header.get("contributors")
        if proposal is None:
            return  # the round is over, or this peer came too late for it
        if type(index) is not int or not 0 <= index < len(proposal.parts) or not isinstance(raw, list):
            raise BadMessage("a result for an unknown part")
        part = proposal.parts[index]
        if proposal.reducer_of(part) != sender or len(data) > self._applier.results.part_bytes(proposal, part):
            raise BadMessage("a result for another reducer's part, or one that is too long")
        if len(raw) > len(proposal.members):
            raise BadMessage("a result of too many contributors")
        result = records.parse(PartResult, {key: header[key] for key in PartResult.model_fields if key in header})
        if self._context.results.put(self._context.hold(data)) != result.hash:
            raise BadMessage("a result that does not match its hash")
        parsed = [records.parse(Contributor, item) for item in raw]
        self.inbox.add(proposal, index, contributors_of({c.member: c.tokens for c in parsed}), result)

    def leave_version(self, commit: Commit) -> None:
        """Leave all rounds up to the version of the applied commit."""
        self._joined = {key: taken for key, taken in self._joined.items() if taken[0] > commit.proposal.version}
        if (
            self._attendance.current is not None
            and self._attendance.current.proposal.version <= commit.proposal.version
        ):
            self._leave_current()
        self._patience.forgive(commit.proposal.opener, version=commit.proposal.version)

"""The reducer of a part gathers the contributions to it, averages them, quantizes once, and sends the result to all.

It does so as soon as all members of a proposal have sent their values of a part, or have reported that they have none.
So the result is there before the commit that names it, which saves two trips over the network, and contributions to the
next part arrive meanwhile. If a member stays silent, the opener asks for a result without it (`reduce`).
averaging/reduce/trust.py weights the contributors. worksheet.py keeps what a result was made from, for those who
check it.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import (
    Commit,
    Contributor,
    ContributorTokens,
    Part,
    PartResult,
    RoundProposal,
    contributors_of,
    is_signed_push,
    result_message,
)
from swarm.averaging.context import RoundContext
from swarm.averaging.reduce.reduce import reduce_part
from swarm.averaging.reduce.robust import RobustWeighting
from swarm.averaging.reduce.trust import Trust
from swarm.averaging.round import in_parts
from swarm.averaging.round.inbox import ResultInbox
from swarm.averaging.round.worksheet import Feedback, ShownWork, SignedContribution, WorkArchive, Worksheet
from swarm.averaging.state import contributor_history, result_size, vectors
from swarm.averaging.state.agreement import COSINE_UNIT
from swarm.averaging.state.policy import MAX_WAIT_S
from swarm.codec.quantise import BLOCK_VALUES, QuantizedVector
from swarm.codec.round_codec import codec_of
from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.host.blobs import Blob, sha256_of
from swarm.network.wire import records

PUSH_WAITS = 4
"""The wait for missing contributions has this many steps, between which their senders are asked for them."""
PROPOSAL_KNOWN_S = 10.0
"""How long a contribution waits for its proposal, since the reducer may have to catch up first."""
KEPT_PROPOSALS = 8
IN_OTHER_ROUND = "busy with another round"


@dataclass(frozen=True)
class _Reduced:
    """The result of a part."""

    result: PartResult
    left: QuantizedVector | None
    """The feedback that it leaves."""
    worksheet: Worksheet


@dataclass
class _Gathered:
    """What one member has of one proposal: the contributions to the parts that it reduces, if any."""

    proposal: RoundProposal
    received: dict[int, dict[int, SignedContribution]] = field(default_factory=dict)
    """What each member has sent, by part and member."""
    results: dict[tuple[int, ContributorTokens], _Reduced] = field(default_factory=dict)
    """The results, by the part and its contributors."""
    sending: list[asyncio.Task[None]] = field(default_factory=list)
    checking: asyncio.Lock = field(default_factory=asyncio.Lock)
    reducing: asyncio.Lock = field(default_factory=asyncio.Lock)


class PartReducer:
    """Reduces the parts of one fragment that are assigned to this peer, and puts their results into `inbox`."""

    def __init__(self, context: RoundContext, applier: CommitApplier, inbox: ResultInbox) -> None:
        self._context = context
        self._applier = applier
        self._layout = applier.layout
        self._attendance = applier.attendance
        self._inbox = inbox
        self._gathered: dict[str, _Gathered] = {}
        self._changed = asyncio.Condition()
        self._feedback: dict[tuple[int, int], Feedback] = {}
        """The feedback, by the first and the end block of a part."""
        self.archive = WorkArchive(context)
        self.trust = Trust(context.run, fragment=applier.fragment, bus=context.bus, names=context.names)

    async def expect(self, proposal: RoundProposal) -> None:
        """Take contributions to `proposal` from now on: this peer takes part in it."""
        if proposal.id not in self._gathered:
            while len(self._gathered) >= KEPT_PROPOSALS:
                self._forget(next(iter(self._gathered)))
            self._gathered[proposal.id] = _Gathered(proposal)
            self._attendance.expected.add(proposal.id)
        async with self._changed:
            self._changed.notify_all()

    def drop_contributions(self, proposal_id: str) -> None:
        """Free the contributions to a proposal that failed. Its results are kept, but no longer sent."""
        if proposal_id in self._gathered:
            self._gathered[proposal_id].received.clear()
            for task in self._gathered[proposal_id].sending:
                task.cancel()
            self.archive.drop(proposal_id)

    def proposal(self, proposal_id: object) -> RoundProposal | None:
        gathered = self._gathered.get(str(proposal_id))
        return gathered.proposal if gathered is not None else None

    # -- contributions ----------------------------------------------------------------------------------------------

    async def receive_contribution(self, header: dict[str, Any], data: Blob, *, sender: str) -> None:
        """Accept a member's contribution to a part that this peer reduces. Raises NetworkError if it is invalid; the
        sender gets no answer, but the opener sees that it is missing."""
        proposal_id = header.get("id")
        tokens = header.get("tokens")
        signature = header.get("signature")
        if (
            not isinstance(proposal_id, str)
            or type(tokens) is not int
            or not 0 <= tokens <= self._applier.max_claimed_tokens
        ):
            raise BadMessage("a push without id, or with an impossible number of tokens")
        if not await self._comes_to(lambda: proposal_id in self._gathered, PROPOSAL_KNOWN_S):
            raise PeerRefused("this peer does not know that proposal")
        gathered = self._gathered.get(proposal_id)
        if gathered is None:
            raise PeerRefused("that proposal is over")
        if self._attendance.joined(proposal_id) is None:
            raise PeerRefused(IN_OTHER_ROUND)
        proposal = gathered.proposal
        part_index, part = self._my_part(proposal, header.get("part"))
        received = gathered.received.setdefault(part_index, {})
        if sender not in proposal.members or proposal.members.index(sender) in received:
            raise PeerRefused("not a member of that proposal, or a second push")
        data = self._context.hold(data)
        data_hash = sha256_of(data)
        if not is_signed_push(proposal.id, part_index, sender, tokens=tokens, data_hash=data_hash, signature=signature):
            raise BadMessage("a contribution that its member did not sign")
        if tokens:
            shape = self._layout.part_shape(part.start, part.end, proposal.bits)
            check = partial(codec_of(self._context.run, proposal.bits).check, data, shape)
            async with gathered.checking:  # one at a time, since each is decompressed
                await self._context.compute(check, num_values=shape.num_blocks * BLOCK_VALUES)
        received[proposal.members.index(sender)] = SignedContribution(tokens, data, data_hash, str(signature))
        async with self._changed:
            self._changed.notify_all()
        if len(received) == len(proposal.members):
            contributors = contributors_of({member: one.tokens for member, one in received.items()})
            if contributors:
                await self._reduce(gathered, part_index, contributors)

    # -- results ----------------------------------------------------------------------------------------------------

    async def reduce(self, header: dict[str, Any], *, asker: str) -> dict[str, Any]:
        """Answer an opener that asks for the result of a part, with these contributors alone: {"hash", "signature"}, or
        {"missing": members} whose contribution has not come within the proposal's `push_s`."""
        gathered = self._gathered.get(str(header.get("id")))
        if gathered is None or asker != gathered.proposal.opener:
            raise PeerRefused("this peer does not know that proposal, or the asker did not open it")
        if self._attendance.joined(gathered.proposal.id) is None:
            raise PeerRefused(IN_OTHER_ROUND)
        proposal = gathered.proposal
        raw = header.get("contributors")
        index, _ = self._my_part(proposal, header.get("part"))
        if not isinstance(raw, list) or not 0 < len(raw) <= len(proposal.members):
            raise BadMessage("a reduction without contributors")
        parsed = [records.parse(Contributor, item) for item in raw]
        wanted = contributors_of({c.member: c.tokens for c in parsed if c.member < len(proposal.members)})

        def missing() -> list[int]:
            received = gathered.received.get(index, {})
            return [member for member, tokens in wanted if member not in received or received[member].tokens != tokens]

        for attempt in range(PUSH_WAITS):
            for member in missing() if attempt else ():
                self._context.spawn(self._ask_to_resend(proposal.members[member], proposal, index))
            if await self._comes_to(lambda: not missing(), proposal.push_s / PUSH_WAITS):
                return (await self._reduce(gathered, index, wanted)).model_dump()
        return {"missing": missing()}

    async def _ask_to_resend(self, peer_id: str, proposal: RoundProposal, index: int) -> None:
        """A push is not acknowledged, so its sender cannot know that a broken link has lost it."""
        header = {"fragment": proposal.fragment, "id": proposal.id, "part": index}
        if peer_id != self._context.keypair.peer_id:
            with contextlib.suppress(NetworkError):
                await self._context.notify(peer_id, "resend", header, b"", proposal.push_s)

    async def _reduce(self, gathered: _Gathered, index: int, contributors: ContributorTokens) -> PartResult:
        async with gathered.reducing:
            if (index, contributors) in gathered.results:
                return gathered.results[index, contributors].result
            proposal = gathered.proposal
            if self._attendance.joined(proposal.id) is None:
                raise PeerRefused(IN_OTHER_ROUND)
            _, part = self._my_part(proposal, index)
            span = (part.start, part.end)
            num_values = (part.end - part.start) * BLOCK_VALUES
            before = self._feedback_for(proposal, part)
            heard = {proposal.members[member]: gathered.received[index][member] for member, _ in contributors}
            claimed = {proposal.members[member]: count for member, count in contributors}
            tokens = self.trust.believed(claimed, version=proposal.version)
            state = self._applier.ledger.state
            run = self._applier.run
            limit = result_size.size_limit(run, state, claimed.values(), proposal.members)
            recent = [entry.peer_id for entry in state.contributor_history]
            # the history does not know all peers of a crowded round
            warm = {} if proposal.crowded else contributor_history.warmth(state.contributor_history, tokens, run)

            def compute() -> tuple[Blob, QuantizedVector | None, RobustWeighting, list[str]]:
                nonlocal before
                sent = {peer_id: one.data for peer_id, one in heard.items()}
                shape = self._layout.part_shape(*span, proposal.bits)
                keep = self._context.states.transient.keep
                codec = codec_of(run, proposal.bits)
                values = in_parts.open_contributions(sent, shape, keep, codec)
                feedback = None if before is None else vectors.dequantized(before.values)
                if feedback is not None and result_size.size_of(feedback) > result_size.MAX_FEEDBACK_SHARE * limit:
                    before = feedback = None
                bounds = result_size.empty_below(state), result_size.plausible_below(run, limit)
                verdict = self.trust.judge(values, tokens, warm, claimed, *bounds, proposal.has_roster, recent)
                data, left, verdict = reduce_part(
                    values, verdict, feedback, num_fine=shape.num_fine, bits=proposal.bits, limit=limit, codec=codec
                )
                plausible = [p for p in verdict.too_large if result_size.size_of(values[p]) <= limit < math.inf]
                return keep(data), self._next_feedback(proposal, left), verdict, plausible

            data, left, verdict, plausible = await self._context.compute(compute, num_values=num_values * len(heard))
            self.trust.say(verdict, version=proposal.version, plausible=plausible)
            worksheet = self._show(proposal, index, heard, tokens, before, left)
            result_hash = self._context.results.put(data)
            named = [Contributor(member=member, tokens=count) for member, count in contributors]
            listed = worksheet.hash
            kept = [] if run.averaging.method.is_exact else verdict.kept_percent(claimed)
            supported: list[int] = []
            cosines: list[int | None] = []
            if index in proposal.measured_parts:
                supported = verdict.supported_tokens(claimed)
                cosines = self._reported_cosines(verdict, claimed)
            message = result_message(proposal.id, index, named, result_hash, listed, kept, supported, cosines)
            signature = self._context.keypair.sign(message).hex()
            result = PartResult(
                hash=result_hash, signature=signature, worksheet=listed, kept=kept, supported=supported, cosines=cosines
            )
            gathered.results[index, contributors] = _Reduced(result, left, worksheet)
        self._inbox.add(proposal, index, contributors, result)
        header = {
            "fragment": self._applier.fragment,
            "id": proposal.id,
            "part": index,
            "contributors": [{"member": member, "tokens": count} for member, count in contributors],
            **result.model_dump(),
        }
        for peer_id in proposal.members:
            if peer_id != self._context.keypair.peer_id:
                gathered.sending.append(self._context.spawn(self._hand_over(peer_id, header, data)))
        return result

    def _reported_cosines(self, verdict: RobustWeighting, peers: Iterable[str]) -> list[int | None]:
        """Updates on different texts need not agree. No reducer judges its own work."""
        if not verdict.cosines or not self._context.peers_read_one_text():
            return []
        found = {peer_id: round(COSINE_UNIT * min(1, max(-1, one))) for peer_id, one in verdict.cosines.items()}
        found.pop(self._context.keypair.peer_id, None)
        return [found.get(peer_id) for peer_id in peers]

    def _next_feedback(self, proposal: RoundProposal, error: torch.Tensor) -> QuantizedVector | None:
        """A single contribution of 8 bits is quantized already, so its result has too little error to keep."""
        is_lone_byte = len(proposal.members) == 1 and proposal.bits == 8
        if proposal.bits == 32 or (is_lone_byte and self._context.run.averaging.has_default_codec):
            return None
        feedback = QuantizedVector.of(error)
        return replace(feedback, data=self._context.states.lasting.keep(feedback.data))

    def _feedback_for(self, proposal: RoundProposal, part: Part) -> Feedback | None:
        """Return the quantization error of this part's last result, if it may be added to the next one."""
        feedback = self._feedback.get((part.start, part.end))
        history = self._applier.history
        if feedback is None or not feedback.fits(part, proposal.reducer_of(part), proposal.version, history):
            return None
        return feedback

    def _show(
        self,
        proposal: RoundProposal,
        index: int,
        heard: Mapping[str, SignedContribution],
        believed: Mapping[str, int],
        before: Feedback | None,
        left: QuantizedVector | None,
    ) -> Worksheet:
        """Archive the inputs of a result for checks by other peers, and return their worksheet. `heard`, `believed`: by
        contributor."""
        contributions = list(heard.values())
        worksheet = Worksheet(
            proposal_id=proposal.id,
            part=index,
            contributions=[one.hash for one in contributions],
            believed=[believed[peer_id] for peer_id in heard],
            feedback=before.worksheet.left if before is not None else "",
            feedback_version=before.version if before is not None else 0,
            left=sha256_of(left.data) if left is not None else "",
        )
        self.archive.add(ShownWork(worksheet, contributions, before, left.data if left is not None else b""))
        return worksheet

    async def _hand_over(self, peer_id: str, header: dict[str, Any], data: Blob) -> None:
        proposal = self.proposal(header["id"]) if self._applier.is_large else None
        deadline_s = MAX_WAIT_S * (len(proposal.parts) if proposal else 1)  # the other parts may be queued before it
        try:
            await self._context.notify(peer_id, "reduced", header, data, deadline_s)
        except NetworkError:
            return  # it fetches the bytes by their hash once it hears of the commit

    def end_version(self, commit: Commit) -> None:
        """Keep the feedback of this peer's parts in the applied commit, and drop all proposals of its version."""
        self.trust.record(commit.contributions, version=commit.proposal.version)
        gathered = self._gathered.get(commit.proposal.id)
        if gathered is not None:
            contributors = contributors_of({c.member: c.tokens for c in commit.contributors})
            made = {
                (part.start, part.end): reduced
                for index, part in enumerate(commit.proposal.parts)
                if (reduced := gathered.results.get((index, contributors))) is not None
            }
            if made:
                self._feedback = {
                    span: Feedback(reduced.left, commit.proposal.version, reduced.worksheet)
                    for span, reduced in made.items()
                    if reduced.left is not None
                }
            self.archive.expire_later(commit.proposal.id)
        for key in [key for key, other in self._gathered.items() if other.proposal.version <= commit.proposal.version]:
            self._forget(key)
            if key != commit.proposal.id:
                self.archive.drop(key)

    def _forget(self, proposal_id: str) -> None:
        del self._gathered[proposal_id]
        self._attendance.expected.remove(proposal_id)

    async def _comes_to(self, condition: Callable[[], bool], limit_s: float) -> bool:
        """Wait until `condition` holds after something has arrived. Returns False on timeout."""
        try:
            async with asyncio.timeout(limit_s), self._changed:
                await self._changed.wait_for(condition)
        except TimeoutError:
            return False
        return True

    def _my_part(self, proposal: RoundProposal, index: object) -> tuple[int, Part]:
        if type(index) is int and 0 <= index < len(proposal.parts):  # True is an int
            part = proposal.parts[index]
            if proposal.reducer_of(part) == self._context.keypair.peer_id:
                return index, part
        raise PeerRefused("this peer does not reduce that part of that proposal")

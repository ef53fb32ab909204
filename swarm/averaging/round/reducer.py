"""The reducer of a part gathers the contributions to it, averages them, quantises once, and sends the result to all.

It does so as soon as all members of an opening have sent their values of a part, or have reported that they have none.
So the result is there before the commit that names it, which saves two trips over the network, and contributions to the
next part arrive meanwhile. If a member stays silent, the opener asks for a result without it (`reduce`).
averaging/reduce/trust.py weights the contributors. The results of a subgroup go to its leader alone (subgroup.py).
worksheet.py keeps what a result was made from, for those who check it.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch

from swarm.averaging.commits.apply import Applier
from swarm.averaging.commits.context import Context
from swarm.averaging.commits.messages import (
    Commit,
    Contributor,
    Opening,
    Part,
    PartResult,
    is_signed_push,
    result_message,
)
from swarm.averaging.reduce.reduce import combine, encode_result, limit_size
from swarm.averaging.reduce.robust import RobustWeighting
from swarm.averaging.reduce.trust import Trust
from swarm.averaging.round.worksheet import Feedback, ShownWork, SignedContribution, WorkArchive, Worksheet
from swarm.averaging.state import contributor_history, result_size
from swarm.averaging.state.policy import MAX_SUBGROUP_PEERS
from swarm.averaging.state.rules import rules_of
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES, QuantisedVector
from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.network.wire import records

OPENING_KNOWN_S = 10.0
"""how long a contribution waits for its opening, since the reducer may have to catch up first"""
KEPT_OPENINGS = 8
IN_OTHER_ROUND = "busy with another round"

ContributorTokens = tuple[tuple[int, int], ...]
"""(member, tokens) of each contributor, by member"""


def contributors_of(answers: dict[int, int]) -> ContributorTokens:
    """`answers`: member -> tokens. A member with none is no contributor."""
    return tuple((member, tokens) for member, tokens in sorted(answers.items()) if tokens > 0)


@dataclass(frozen=True)
class Received:
    """One member's contribution to one part."""

    tokens: int
    """0: it has nothing to contribute"""
    values: torch.Tensor = field(repr=False)
    """decoded, fp32 [numel]"""
    peers: int = 1
    """number of peers that these values are the mean of: in a crowded round there may be several"""
    signed: SignedContribution | None = None
    """as received; None in format 1"""


@dataclass(frozen=True)
class _Reduced:
    """The result of a part."""

    result: PartResult
    left: QuantisedVector | None
    """the feedback that it leaves"""
    worksheet: Worksheet | None


@dataclass
class _Gathered:
    """What one member has of one opening: the contributions to the parts that it reduces, if any."""

    opening: Opening
    received: dict[int, dict[int, Received]] = field(default_factory=dict)
    """part -> member -> what it has sent"""
    results: dict[tuple[int, ContributorTokens], _Reduced] = field(default_factory=dict)
    """by the part and its contributors"""
    reducing: asyncio.Lock = field(default_factory=asyncio.Lock)


class PartReducer:
    """Of one fragment at one peer, for all parts that it reduces in any opening."""

    def __init__(
        self, context: Context, applier: Applier, *, is_current: Callable[[str], bool],
        on_result: Callable[[Opening, int, ContributorTokens, PartResult], None],
        send: Callable[[str, str, dict[str, Any], bytes, float], Awaitable[None]],
    ) -> None:
        """`is_current(opening id)` says whether this peer takes part in that opening. `on_result` is called with each
        result made here. `send(peer_id, method, header, body, deadline_s)` sends a one-way message."""
        self._context, self._applier, self._layout = context, applier, applier.layout
        self._is_current, self._on_result, self._send = is_current, on_result, send
        self._gathered: dict[str, _Gathered] = {}
        self._changed = asyncio.Condition()
        self._feedback: dict[tuple[int, int], Feedback] = {}
        """by the first and the end block of a part"""
        self.archive = WorkArchive(context)
        self.trust = Trust(
            context.run.averaging, fragment=applier.fragment, emit=context.emit, trusts=context.run.trusts,
            requires_standing=rules_of(context.run).requires_standing,
        )

    async def expect(self, opening: Opening) -> None:
        """Take contributions to `opening` from now on: this peer takes part in it."""
        if opening.id not in self._gathered:
            while len(self._gathered) >= KEPT_OPENINGS:
                del self._gathered[next(iter(self._gathered))]
            self._gathered[opening.id] = _Gathered(opening)
        async with self._changed:
            self._changed.notify_all()

    def drop_contributions(self, opening_id: str) -> None:
        """Free the contributions to an opening that failed. Its results are kept."""
        if opening_id in self._gathered:
            self._gathered[opening_id].received.clear()
            self.archive.drop(opening_id)

    def opening(self, opening_id: object) -> Opening | None:
        gathered = self._gathered.get(str(opening_id))
        return gathered.opening if gathered is not None else None

    # -- contributions ----------------------------------------------------------------------------------------------

    async def receive_contribution(self, header: dict[str, Any], data: bytes, *, sender: str) -> None:
        """Accept a member's contribution to a part that this peer reduces. Raises NetworkError if it is invalid; the
        sender gets no answer, but the opener sees that it is missing."""
        opening_id, tokens, peers = header.get("id"), header.get("tokens"), header.get("peers", 1)
        if not isinstance(
            opening_id, str
        ) or type(tokens) is not int or not 0 <= tokens <= self._applier.max_claimed_tokens:
            raise BadMessage("a push without id, or with an impossible number of tokens")
        if type(peers) is not int or not 1 <= peers <= MAX_SUBGROUP_PEERS:
            raise BadMessage("a push of an impossible number of peers")
        if not await self._comes_to(lambda: opening_id in self._gathered, OPENING_KNOWN_S):
            raise PeerRefused("this peer does not know that opening")
        await self._keep(
            opening_id, header.get("part"), sender, tokens, data, peers=peers, signature=header.get("signature")
        )

    async def _keep(
        self, opening_id: str, index: object, sender: str, tokens: int, data: bytes, *, peers: int, signature: object
    ) -> None:
        gathered = self._gathered.get(opening_id)
        if gathered is None:
            raise PeerRefused("that opening is over")
        if not self._is_current(opening_id):
            raise PeerRefused(IN_OTHER_ROUND)
        opening = gathered.opening
        part_index, part = self._my_part(opening, index)
        received = gathered.received.setdefault(part_index, {})
        if sender not in opening.members or opening.members.index(sender) in received:
            raise PeerRefused("not a member of that opening, or a second push")
        signed = None
        if opening.rules.signs_work:
            signed = _check_signature(opening, part_index, sender, tokens, peers, data, signature)
        values = torch.zeros(0)
        if tokens:
            num_blocks, fine = part.end - part.start, self._layout.fine_in(part.start, part.end)
            values = await self._context.compute(
                lambda: compress.decompress_values(data, num_blocks, fine, opening.bits),
                num_values=num_blocks * BLOCK_VALUES
            )
        received[opening.members.index(sender)] = Received(tokens, values, peers, signed)
        async with self._changed:
            self._changed.notify_all()
        if len(received) == len(opening.members):
            contributors = contributors_of({member: one.tokens for member, one in received.items()})
            if contributors:
                await self._reduce(gathered, part_index, contributors)

    # -- results ----------------------------------------------------------------------------------------------------

    async def reduce(self, header: dict[str, Any], *, asker: str) -> dict[str, Any]:
        """Answer an opener that asks for the result of a part, with these contributors alone: {"hash", "signature"}, or
        {"missing": members} whose contribution has not come within the opening's `push_s`."""
        gathered = self._gathered.get(str(header.get("id")))
        if gathered is None or asker != gathered.opening.opener:
            raise PeerRefused("this peer does not know that opening, or the asker did not open it")
        if not self._is_current(gathered.opening.id):
            raise PeerRefused(IN_OTHER_ROUND)
        opening, raw = gathered.opening, header.get("contributors")
        index, _ = self._my_part(opening, header.get("part"))
        if not isinstance(raw, list) or not 0 < len(raw) <= len(opening.members):
            raise BadMessage("a reduction without contributors")
        parsed = [records.parse(Contributor, item) for item in raw]
        wanted = contributors_of({c.member: c.tokens for c in parsed if c.member < len(opening.members)})

        def missing() -> list[int]:
            received = gathered.received.get(index, {})
            return [member for member, tokens in wanted if member not in received or received[member].tokens != tokens]

        if not await self._comes_to(lambda: not missing(), opening.push_s):
            return {"missing": missing()}
        return (await self._reduce(gathered, index, wanted)).model_dump()

    async def _reduce(self, gathered: _Gathered, index: int, contributors: ContributorTokens) -> PartResult:
        async with gathered.reducing:
            if (index, contributors) in gathered.results:
                return gathered.results[index, contributors].result
            opening = gathered.opening
            if not self._is_current(opening.id):
                raise PeerRefused(IN_OTHER_ROUND)
            _, part = self._my_part(opening, index)
            span, num_values = (part.start, part.end), (part.end - part.start) * BLOCK_VALUES
            before = self._feedback_for(opening, part)
            heard = {opening.members[member]: gathered.received[index][member] for member, _ in contributors}
            values, peers = ({p: getattr(one, key) for p, one in heard.items()} for key in ("values", "peers"))
            claimed = {opening.members[member]: count for member, count in contributors}
            tokens = self.trust.believed(claimed, version=opening.version)
            state, run = self._applier.ledger.state, self._applier.run
            limit = math.inf if opening.party_of else result_size.size_limit(run, state, claimed.values())
            # the history does not know all peers of a crowded round
            warm = {} if opening.crowded else contributor_history.warmth(state.contributor_history, tokens, run)

            def compute() -> tuple[bytes, QuantisedVector | None, RobustWeighting]:
                nonlocal before
                feedback = torch.zeros(num_values) if before is None else before.values.read()
                if limit < math.inf and result_size.size_of(feedback) > result_size.MAX_FEEDBACK_SHARE * limit:
                    before, feedback = None, feedback.zero_()
                fine = self._layout.fine_in(*span)
                verdict = self.trust.judge(values, tokens, warm, peers, claimed, result_size.empty_below(state))
                average = combine(values, tokens, verdict)
                verdict = limit_size(average, verdict, limit)
                data, left = encode_result(average.add_(feedback), num_fine=fine, bits=opening.bits)
                return data, QuantisedVector.of(left) if opening.bits < 32 else None, verdict

            data, left, verdict = await self._context.compute(compute, num_values=num_values * len(values))
            self.trust.say(verdict, version=opening.version)
            worksheet = self._show(opening, index, heard, tokens, before, left)
            result_hash = self._context.results.put(data)
            named = [Contributor(member=member, tokens=count) for member, count in contributors]
            listed = worksheet.hash if worksheet is not None else ""
            kept = verdict.kept_percent(claimed) if rules_of(run).holds_back else []
            message = result_message(opening.id, index, named, result_hash, listed, kept)
            signature = self._context.keypair.sign(message).hex()
            result = PartResult(hash=result_hash, signature=signature, worksheet=listed, kept=kept)
            gathered.results[index, contributors] = _Reduced(result, left, worksheet)
        self._on_result(opening, index, contributors, result)
        header = {
            "fragment": self._applier.fragment, "id": opening.id, "part": index,
            "contributors": [{"member": member, "tokens": count} for member, count in contributors],
            **result.model_dump(),
        }
        for peer_id in [opening.opener] if opening.party_of else opening.members:
            if peer_id != self._context.keypair.peer_id:
                self._context.spawn(self._hand_over(peer_id, header, data, opening.push_s))
        return result

    def _feedback_for(self, opening: Opening, part: Part) -> Feedback | None:
        """The quantisation error of this part's last result, if it may be added to the next one."""
        feedback, history = self._feedback.get((part.start, part.end)), self._applier.history
        if feedback is None or opening.party_of:
            return None
        if opening.rules.signs_work and not feedback.fits(part, opening.reducer_of(part), opening.version, history):
            return None
        return feedback

    def _show(
        self, opening: Opening, index: int, heard: Mapping[str, Received], believed: Mapping[str, int],
        before: Feedback | None, left: QuantisedVector | None,
    ) -> Worksheet | None:
        """Archive the inputs of a result for checks by other peers, and return their worksheet. `heard`, `believed`: by
        contributor."""
        contributions = [received.signed for received in heard.values() if received.signed is not None]
        if not opening.rules.signs_work or opening.party_of or len(contributions) < len(heard):
            return None
        worksheet = Worksheet(
            opening=opening.id, part=index, contributions=[one.hash for one in contributions],
            believed=[believed[peer_id] for peer_id in heard],
            feedback=before.worksheet.left if before is not None and before.worksheet is not None else "",
            feedback_version=before.version if before is not None else 0,
            left=hashlib.sha256(left.data).hexdigest() if left is not None else "",
        )
        self.archive.add(ShownWork(worksheet, contributions, before, left.data if left is not None else b""))
        return worksheet

    async def _hand_over(self, peer_id: str, header: dict[str, Any], data: bytes, deadline_s: float) -> None:
        try:
            await self._send(peer_id, "reduced", header, data, deadline_s)
        except NetworkError:
            return  # it fetches the bytes by their hash once it hears of the commit

    def on_commit(self, commit: Commit) -> None:
        """A commit was applied: keep the feedback of this peer's parts in it, and drop all openings of its version."""
        self.trust.on_commit(commit)
        gathered = self._gathered.get(commit.opening.id)
        if gathered is not None:
            contributors = contributors_of({c.member: c.tokens for c in commit.contributors})
            made = {
                (part.start, part.end): reduced for index, part in enumerate(commit.opening.parts)
                if (reduced := gathered.results.get((index, contributors))) is not None
            }
            if made:
                self._feedback = {
                    span: Feedback(reduced.left, commit.opening.version, reduced.worksheet)
                    for span, reduced in made.items() if reduced.left is not None
                }
            self.archive.on_commit(commit.opening.id)
        for key in [key for key, other in self._gathered.items() if other.opening.version <= commit.opening.version]:
            del self._gathered[key]
            if key != commit.opening.id:
                self.archive.drop(key)

    async def _comes_to(self, condition: Callable[[], bool], limit_s: float) -> bool:
        """Wait until `condition` holds after something has arrived. Returns False on timeout."""
        async def waiting() -> None:  # a task of its own always gives the lock back, also when it is cancelled twice
            async with self._changed:
                await self._changed.wait_for(condition)

        try:
            await asyncio.wait_for(waiting(), limit_s)
        except asyncio.TimeoutError:
            return False
        return True

    def _my_part(self, opening: Opening, index: object) -> tuple[int, Part]:
        if type(index) is int and 0 <= index < len(opening.parts):  # True is an int
            part = opening.parts[index]
            if opening.reducer_of(part) == self._context.keypair.peer_id:
                return index, part
        raise PeerRefused("this peer does not own that part of that opening")


def _check_signature(
    opening: Opening, part: int, sender: str, tokens: int, peers: int, data: bytes, signature: object
) -> SignedContribution:
    """Raises BadMessage where the sender has not signed this contribution."""
    data_hash = hashlib.sha256(data).hexdigest()
    if not is_signed_push(
        opening.id, part, sender, tokens=tokens, peers=peers, data_hash=data_hash, signature=signature
    ):
        raise BadMessage("a contribution that its member did not sign")
    return SignedContribution(data, data_hash, str(signature), peers)

"""Members recompute some results of a round, so that a reducer cannot forge one unnoticed.

Right after a commit each member decides by chance whether it checks a part of it, so reducers cannot predict which
results are checked. It fetches what the result was made from (worksheet.py), averages again, and compares. Arithmetic
differs between processors: in 10 of 12 measured cases the bytes were the same, and in the others at most 8 of 2 million
values differed.

What it finds goes into its `Reputation`, and the commit stands in any case. `sync` runs are not checked: their rounds
are over before a check could start. Nor are private runs: a check downloads as much as half a round, which delays the
rounds on a home connection, and invited peers could steer the model anyway.
"""

import asyncio
import hashlib
import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest

import torch

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import Commit, Part, RoundProposal, is_signed_push
from swarm.averaging.context import DiskUnusable, RoundContext
from swarm.averaging.reduce.reduce import reduce_part
from swarm.averaging.reduce.trust import Trust
from swarm.averaging.round import in_parts
from swarm.averaging.round.worksheet import KEPT_S, MAX_FEEDBACK_VERSIONS, Worksheet, committed_result
from swarm.averaging.state import contributor_history, policy, result_size, vectors
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.codec import quantise
from swarm.codec.quantise import BLOCK_VALUES, QuantizedVector
from swarm.codec.round_codec import codec_of
from swarm.codec.seekable import PartShape
from swarm.errors import BadMessage, NetworkError, PeerGone, PeerRefused
from swarm.host.blobs import Blob
from swarm.network.transport.incoming_requests import Answer
from swarm.network.wire import records

CHECKED = 0.03
"""The share of all results that some member recomputes"""
CHECKED_BY_RESERVE = 0.1
"""The same for the reserve of a roster, which has the time for it"""
TOLERANCE, CHANCE_VALUES = 0.05, 3
"""Two results are the same if they differ by at most this part of their length, and this many values more: in rounds of
one bit, a value that is rounded the other way changes its sign"""
KEPT_TOLERANCE = 2
"""The percentage points by which the kept share of a contribution may differ between processors"""
MOST_MOVED = 0.3
"""A reducer that has seen fewer rounds believes other numbers of tokens. Its weights may differ from the checking
peer's by at most this share of the total"""
ANSWER_S, SLOWEST_BYTES_PER_S = 15.0, 16e3
"""The timeout of a request to a reducer is this time plus the transfer time at this rate"""

log = logging.getLogger(__name__)


class WrongWork(BadMessage):
    """What a reducer shows does not lead to the result that it signed."""


@dataclass(frozen=True)
class _Before:
    """What the members of a round knew before it was committed."""

    contributor_history: ContributorHistory
    believed: Mapping[str, int]
    """The tokens of each peer that this one would have believed"""
    size_limit: float
    empty_below: float


class PartChecker:
    """Recomputes randomly chosen results of one fragment's rounds."""

    def __init__(self, context: RoundContext, applier: CommitApplier, trust: Trust) -> None:
        self._context = context
        self._applier = applier
        self._trust = trust
        self._me = context.keypair.peer_id
        self._checking: asyncio.Task[None] | None = None

    def check_random_part(self, commit: Commit) -> None:
        """Start to recompute a part of the applied commit, if one is drawn. Call this before `trust` records it."""
        before = self._applier.ledger.previous
        proposal = commit.proposal
        is_busy = self._checking is not None and not self._checking.done()
        if is_busy or before is None or self._context.run.averaging.method.is_exact:
            return
        part = self._choose(proposal)
        if part is not None and before.digest == proposal.base:
            claimed = commit.contributions
            seen = _Before(
                before.contributor_history,
                self._trust.believed(claimed, version=proposal.version),
                result_size.size_limit(self._applier.run_at(before), before, claimed.values(), proposal.members),
                result_size.empty_below(before),
            )
            self._checking = self._context.spawn(self._check(commit, part, seen))

    def _choose(self, proposal: RoundProposal) -> int | None:
        """The part to recompute, preferably a suspect's, or None if this peer checks nothing in this round."""
        run = self._context.run
        if self._me not in proposal.members or (run.is_private and run.trusts(self._me)):
            return None
        usual = CHECKED / max(1, len(proposal.members) - 1)
        reputation = self._context.reputation
        roster = self._applier.roster_before
        if roster is not None and self._me in (reserve := roster.with_role("reserve")):
            usual = CHECKED_BY_RESERVE / len(reserve)
        chance = self._context.chance
        chosen = []
        for index, part in enumerate(proposal.parts):
            reducer = proposal.reducer_of(part)
            rate = reputation.check_rate(reducer, usual)
            if reducer != self._me and not reputation.is_caught(reducer) and chance.random() < rate:
                chosen.append((rate, chance.random(), index))
        return max(chosen)[-1] if chosen else None

    async def _check(self, commit: Commit, index: int, before: _Before) -> None:
        reducer = commit.proposal.reducer_of(commit.proposal.parts[index])
        reputation = self._context.reputation
        clock = asyncio.get_running_loop().time
        committed_at = clock() - self._applier.last_apply_s
        checked_at = clock()
        try:
            if await self._is_made_again(commit, index, before):
                reputation.passed(reducer)
        except WrongWork as error:
            log.info("fragment %d: a result of %s is wrong: %s", self._applier.fragment, reducer[-6:], error)
            reputation.failed(reducer, "results of rounds")
        except DiskUnusable:
            return  # that says nothing about the reducer
        except NetworkError as error:
            log.info("fragment %d: %s does not provide its inputs: %s", self._applier.fragment, reducer[-6:], error)
            is_alive = not isinstance(error, PeerGone) or self._context.endpoint.is_responsive(reducer)
            # On a slow machine or uplink, the request may have come after the reducer had dropped its inputs.
            asked_by = clock() if isinstance(error, PeerRefused) else checked_at
            is_in_time = asked_by - committed_at < KEPT_S / 2
            if is_alive and is_in_time and not self._context.run.trusts(reducer):
                reputation.evaded(reducer, "results of rounds")

    async def _is_made_again(self, commit: Commit, index: int, before: _Before) -> bool:
        """Returns True if the recomputed result matches, and False if it cannot be checked. Raises WrongWork if it
        differs, and NetworkError if the reducer does not provide all inputs."""
        proposal = commit.proposal
        part = commit.proposal.parts[index]
        result = commit.results[index]
        data = self._context.results.get(result.hash) or await self._applier.results.log.read(result.hash)
        work = await self._fetch(commit, index) if data is not None else None
        if data is None or work is None:
            return False
        if _moved_weight(work.believed, before.believed) > MOST_MOVED:
            raise WrongWork("it used the wrong weights for the contributors")
        num_blocks = part.end - part.start
        fine = self._applier.layout.fine_in(part.start, part.end)
        known = before.contributor_history
        bits = proposal.bits
        claimed = commit.contributions
        warm = {} if proposal.crowded else contributor_history.warmth(known, work.believed, self._context.run)

        def is_same() -> bool:
            shape = PartShape(num_blocks, fine, bits)
            codec = codec_of(self._context.run, bits)
            values = in_parts.open_contributions(work.contributions, shape, self._context.states.transient.keep, codec)
            bounds = before.empty_below, result_size.plausible_below(self._context.run, before.size_limit)
            weighting = self._trust.judge(values, work.believed, warm, claimed, *bounds, proposal.has_roster)
            feedback = None if work.feedback is None else vectors.dequantized(work.feedback)
            made, left, weighting = reduce_part(
                values, weighting, feedback, num_fine=fine, bits=bits, limit=before.size_limit, codec=codec
            )
            if not _is_same_kept(result.kept, weighting.kept_percent(claimed)):
                return False
            supported = weighting.supported_tokens(claimed) if index in proposal.measured_parts else []
            if not _is_same_support(result.supported, supported):
                return False
            again, said = (codec.unpack(one[:], shape) for one in (made, data))
            wanted = left.add_(again)
            size = float(wanted.norm())
            return _is_close(again, said, size) and (
                work.left is None or _is_close(wanted.sub_(said), work.left.read(), size)
            )

        if not await self._context.compute(is_same, num_values=num_blocks * BLOCK_VALUES * len(work.believed)):
            raise WrongWork("the recomputed result differs", why=result.hash[:12])
        return True

    async def _fetch(self, commit: Commit, index: int) -> _Work | None:
        """All that a result was made from. None: this peer does not know where the feedback comes from."""
        proposal = commit.proposal
        part = commit.proposal.parts[index]
        result = commit.results[index]
        reducer = proposal.reducer_of(part)
        num_blocks = part.end - part.start

        async def ask(item: str | int, *, size: int = 0, data_hash: str = "") -> Answer:
            asked = {"fragment": proposal.fragment, "worksheet": result.worksheet, "item": item}
            deadline_s = ANSWER_S + size / SLOWEST_BYTES_PER_S
            header, data = await self._context.call(reducer, "work", asked, deadline_s=deadline_s, max_answer=size)
            if data_hash and hashlib.sha256(data).hexdigest() != data_hash:
                raise WrongWork(f"it shows another {item} than it listed")
            return header, data

        async def quantized(item: str, data_hash: str) -> QuantizedVector | None:
            if not data_hash:
                return None
            _, data = await ask(item, size=quantise.encoded_bytes(0, num_blocks, 8), data_hash=data_hash)
            return QuantizedVector(num_blocks * BLOCK_VALUES, data)

        header, _ = await ask("worksheet")
        worksheet = records.parse(Worksheet, header.get("worksheet"))
        if worksheet.hash != result.worksheet or (worksheet.proposal_id, worksheet.part) != (proposal.id, index):
            raise WrongWork("its worksheet differs from the signed one")
        if not len(worksheet.contributions) == len(worksheet.believed) == len(commit.contributions):
            raise WrongWork("its contributors differ from the commit's")
        if bool(worksheet.left) != (proposal.bits < 32):
            raise WrongWork("it does not report its quantisation error")
        if worksheet.feedback and not self._knows_feedback(proposal, part, worksheet, header.get("earlier")):
            return None
        contributions = {}
        for number, (peer_id, tokens) in enumerate(commit.contributions.items()):
            data_hash = worksheet.contributions[number]
            header, data = await ask(number, size=self._applier.results.part_bytes(proposal, part), data_hash=data_hash)
            signature = header.get("signature")
            if not is_signed_push(proposal.id, index, peer_id, tokens=tokens, data_hash=data_hash, signature=signature):
                raise WrongWork("it shows a contribution that its member did not sign")
            contributions[peer_id] = self._context.hold(data)
        believed = dict(zip(contributions, worksheet.believed, strict=True))
        feedback = await quantized("feedback", worksheet.feedback)
        return _Work(contributions, believed, feedback, await quantized("left", worksheet.left))

    def _knows_feedback(self, proposal: RoundProposal, part: Part, worksheet: Worksheet, earlier: object) -> bool:
        """Whether the feedback is what an earlier result has left. False: this peer has not seen that commit. Raises
        WrongWork where it is something else."""
        version = worksheet.feedback_version
        history = self._applier.history
        if not proposal.version - MAX_FEEDBACK_VERSIONS <= version < proposal.version:
            raise WrongWork("its feedback is too old")
        if history.commit(version) is None:
            return False
        sheet = records.parse(Worksheet, earlier)
        made = committed_result(history, version, part, proposal.reducer_of(part), sheet)
        if made is None or sheet.left != worksheet.feedback:
            raise WrongWork("its error feedback does not match its last result")
        return True


@dataclass(frozen=True)
class _Work:
    """What a result was made from. The first two are by peer id."""

    contributions: dict[str, Blob]
    believed: dict[str, int]
    feedback: QuantizedVector | None
    left: QuantizedVector | None


def _moved_weight(believed: Mapping[str, int], expected: Mapping[str, int]) -> float:
    """The share of the total weight that went to other contributors than expected."""
    shares = policy.contribution_shares(believed)
    usual = policy.contribution_shares(expected)
    return math.fsum(abs(share - usual[peer_id]) for peer_id, share in shares.items()) / 2


def _is_same_kept(said: Sequence[int], found: Sequence[int]) -> bool:
    return all(abs(one - other) <= KEPT_TOLERANCE for one, other in zip_longest(said, found, fillvalue=100))


def _is_same_support(said: Sequence[int], found: Sequence[int]) -> bool:
    pairs = zip_longest(said, found, fillvalue=0)
    return all(math.isclose(one, other, rel_tol=TOLERANCE, abs_tol=1) for one, other in pairs)


def _is_close(mine: torch.Tensor, theirs: torch.Tensor, size: float) -> bool:
    """`size`: the length of the average that was quantized."""
    allowed = math.sqrt(TOLERANCE**2 + 4 * CHANCE_VALUES / mine.numel())
    return float((mine - theirs).norm()) <= allowed * size

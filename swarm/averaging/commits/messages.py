"""The messages of a round, and the commit that ends it.

A commit proves itself: the opener signs it, the reducer of each part has signed the part's result, and it names the
digest of the version that it builds on. So any peer can pass it on.

Commits are also stored, and a peer that was killed replays them. So the keys of a commit, and the bytes that its
signatures cover, are a stored format.
"""

import hashlib
import json
import re
import statistics
from collections.abc import Sequence
from functools import cached_property
from typing import Annotated, Literal

from pydantic import ConfigDict, Field

from swarm.averaging.decisions import standing
from swarm.averaging.state.agreement import Cosine
from swarm.averaging.state.contribution import KeptShare, KeptShares
from swarm.averaging.state.control import Amendment
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.policy import MAX_MEMBERS, MAX_PARTS, round_bits
from swarm.averaging.state.roster import Roster, RoundOutcome, next_roster
from swarm.config import MAX_FRAGMENTS, RunConfig
from swarm.config.averaging import MAX_SEATS
from swarm.errors import BadMessage
from swarm.network.wire.keys import Keypair, verify
from swarm.network.wire.records import Contact, Digest, Hashed, PeerIdText, Strict, TokenCount

Signature = Annotated[str, Field(pattern=r"^[0-9a-f]{128}$")]
MemberIndex = Annotated[int, Field(ge=0, lt=MAX_MEMBERS)]
Block = Annotated[int, Field(ge=0, le=2**40)]
Tokens = Annotated[int, Field(ge=1, le=2**40)]
BUSY_REASON = "busy"
"""The answer of a peer that is already in the round of a better-ranked opener"""
MAX_MEASURED_PARTS = 8
"""The most results of a round that say what their reducer has measured. More would only lengthen the commit"""
_ALIASED = ConfigDict(validate_by_name=True, serialize_by_alias=True)
_canonical_json = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode


class Part(Hashed):
    """Consecutive blocks, from `start` up to but not including `end`, and the member that reduces them."""

    model_config = _ALIASED

    start: Block
    end: Block
    reducer: Annotated[MemberIndex, Field(alias="owner")]


class Seating(Hashed):
    """What a proposal says about seats (state/roster.py). Members compare it with their state before they sign, so it
    tells a peer without that state how far the run is."""

    roster: Digest | Literal[""]
    """The hash of the roster of the version before, or an empty string if there is none"""
    tokens: TokenCount
    """The tokens of the version before"""
    applicants: Annotated[list[PeerIdText], Field(max_length=MAX_SEATS)]
    rotates: bool = False
    """Whether members of this private run have brought texts, so that each of them needs a seat at times"""
    flops_to_beat: Annotated[float, Field(ge=0)] = 0.0
    """The opener's advice: a peer with a higher `Status.flops` should apply for a trial. 0 if it is unknown"""


class RoundProposal(Hashed):
    """One attempt at a round: its members, and who reduces which part. The opener makes it and sends it to all
    members."""

    fragment: Annotated[int, Field(ge=0, lt=MAX_FRAGMENTS)]
    version: Annotated[int, Field(ge=1, le=2**40)]
    """The version that the round makes"""
    base: Digest
    """The digest of the version before"""
    members: Annotated[list[PeerIdText], Field(min_length=1, max_length=MAX_MEMBERS)]
    """The opener first"""
    parts: Annotated[list[Part], Field(min_length=1, max_length=MAX_PARTS)]
    nonce: Annotated[str, Field(pattern=r"^[0-9a-f]{16}$")]
    push_s: Annotated[float, Field(gt=0, le=600)]
    """The time that members have to send their contributions"""
    bits: Annotated[int, Field(ge=1, le=32)]
    """The bits of a value on the wire (see `policy.round_bits`)"""
    crowded: bool = False
    """Whether the fragment has more holders than a round has places, so that they rotate"""
    is_slow: bool = False
    """Whether the opener has found its own line busy, so any other opener's round goes first"""
    amendment: Amendment | None = None
    """An amendment that holds from the version that the round makes"""
    seating: Seating | None = None

    @property
    def has_roster(self) -> bool:
        return self.seating is not None and bool(self.seating.roster)

    def has_right_seating(self, base: GlobalState) -> bool:
        roster = base.control.roster
        if self.seating is None:
            return roster is None
        return (self.seating.roster, self.seating.tokens) == (roster.hash if roster else "", base.tokens)

    def is_endorsement(self, value: object) -> bool:
        """Whether `value` is a set of this proposal's applicants, with one bit for each."""
        return type(value) is int and 0 <= value < 2 ** len(self.seating.applicants if self.seating else ())

    def has_right_bits(self, run: RunConfig, tokens: int) -> bool:
        """Whether `bits` follows the run's rule for a round after a state with `tokens`."""
        return self.bits == round_bits(run, tokens, alone=len(self.members) == 1)

    def reducer_of(self, part: Part) -> str:
        return self.members[part.reducer]

    @property
    def reducers(self) -> list[str]:
        """The reducer of each part."""
        return [self.reducer_of(part) for part in self.parts]

    @cached_property
    def measured_parts(self) -> list[int]:
        """The parts whose results have `supported` and `cosines`: one of each reducer, spread over the fragment."""
        by_reducer: dict[int, list[int]] = {}
        for index, part in enumerate(self.parts):
            by_reducer.setdefault(part.reducer, []).append(index)
        return [own[place % len(own)] for place, own in enumerate(by_reducer.values())][:MAX_MEASURED_PARTS]

    @property
    def opener(self) -> str:
        return self.members[0]

    @cached_property
    def id(self) -> str:
        return hashlib.sha256(canonical_bytes(self)).hexdigest()

    def check(self, num_blocks: int) -> None:
        """Validate the proposal. Raises BadMessage unless the parts cover the fragment exactly and all members are
        valid."""
        edges = [0, *(part.end for part in self.parts)]
        if len(set(self.members)) != len(self.members):
            raise BadMessage("a proposal names a member twice")
        if self.seating is not None and len(set(self.seating.applicants)) != len(self.seating.applicants):
            raise BadMessage("a proposal names an applicant twice")
        starts = [part.start for part in self.parts]
        if starts != edges[:-1] or edges[-1] != num_blocks or any(part.start >= part.end for part in self.parts):
            raise BadMessage("the parts of a proposal do not tile the fragment")
        if any(part.reducer >= len(self.members) for part in self.parts):
            raise BadMessage("a part whose reducer is not a member")


class RoundInvitation(Strict):
    """What the opener sends to each member: the proposal, and addresses of the other members, which it may not know."""

    proposal: RoundProposal
    contacts: Annotated[list[Contact], Field(max_length=MAX_MEMBERS)] = []


class Contributor(Hashed):
    member: MemberIndex
    tokens: Tokens


class PartResult(Hashed):
    """The SHA-256 of a part's result, signed by its reducer."""

    hash: Digest
    signature: Signature
    worksheet: Digest
    """SHA-256 of the list of what the result was made from (round/worksheet.py)"""
    kept: Annotated[list[Annotated[int, Field(ge=0, le=100)]], Field(max_length=MAX_MEMBERS)] = []
    """The percentage of each contribution that is in the result, ordered by member. The rest stays in that peer's
    drift. The list is empty if all count in full"""
    supported: Annotated[list[Tokens], Field(max_length=MAX_MEMBERS)] = []
    """The tokens that the size of each contribution supports (reduce/trust.py). The list is empty if it supports all
    claims"""
    cosines: Annotated[list[Cosine | None], Field(max_length=MAX_MEMBERS)] = []
    """The cosine of each contribution with the others (state/agreement.py). The list is empty if they cannot be
    compared"""

    def message(self, proposal_id: str, part: int, contributors: Sequence[Contributor]) -> bytes:
        """What its reducer has signed."""
        return result_message(
            proposal_id, part, contributors, self.hash, self.worksheet, self.kept, self.supported, self.cosines
        )

    def fits(self, num_contributors: int) -> bool:
        """Whether each of its lists is empty, or has an item for every contributor."""
        return all(len(items) in (0, num_contributors) for items in (self.kept, self.supported, self.cosines))


class Commit(Hashed):
    model_config = _ALIASED

    proposal: Annotated[RoundProposal, Field(alias="opening")]
    contributors: Annotated[list[Contributor], Field(min_length=1, max_length=MAX_MEMBERS)]
    results: Annotated[list[PartResult], Field(min_length=1, max_length=MAX_PARTS)]
    signature: Signature
    signatures: Annotated[list[Signature | Literal[""]], Field(max_length=MAX_MEMBERS)]
    """The signatures of the proposal's members for the tokens that they contributed, 0 included. A member that did not
    answer has an empty string"""
    endorsements: Annotated[list[int], Field(max_length=MAX_MEMBERS)] = []
    """The endorsement of each member, signed with its tokens (`RoundProposal.is_endorsement`). The list is empty if no
    member endorses anybody"""

    @property
    def tokens(self) -> int:
        return sum(contributor.tokens for contributor in self.contributors)

    @cached_property
    def signers(self) -> frozenset[str]:
        """The members that have signed that they took part."""
        signatures = zip(self.proposal.members, self.signatures, strict=False)
        return frozenset(peer_id for peer_id, signature in signatures if signature)

    @cached_property
    def hash(self) -> str:
        return hashlib.sha256(canonical_bytes(self)).hexdigest()

    @cached_property
    def contributions(self) -> dict[str, int]:
        """Peer id -> the tokens that it has claimed, in the order of the members and of the lists of a result."""
        in_order = sorted(self.contributors, key=lambda one: one.member)
        return {self.proposal.members[one.member]: one.tokens for one in in_order}

    def kept_of(self, peer_id: str) -> KeptShares:
        """The share of this contributor's drift that is in each part of the result."""
        place = list(self.contributions).index(peer_id)
        return tuple(
            KeptShare(part.start, part.end, result.kept[place] / 100 if result.kept else 1.0)
            for part, result in zip(self.proposal.parts, self.results, strict=True)
        )

    @cached_property
    def used(self) -> frozenset[str]:
        """The contributors that at least one reducer has not left out."""
        return frozenset(
            peer_id
            for place, peer_id in enumerate(self.contributions)
            if any(not result.kept or result.kept[place] for result in self.results)
        )

    @cached_property
    def supported_tokens(self) -> dict[str, int]:
        """Peer id -> the tokens of its contribution, as far as at least half of the measured parts support them."""
        tokens = dict(self.contributions)
        results = [self.results[index] for index in self.proposal.measured_parts]
        for place, peer_id in enumerate(self.contributions):
            found = [result.supported[place] if result.supported else tokens[peer_id] for result in results]
            tokens[peer_id] = min(tokens[peer_id], statistics.median_high(found))
        return tokens

    @cached_property
    def cosines(self) -> dict[str, int]:
        """Peer id -> the mean of its cosines in the measured parts. Their extremes are left out, so that one reducer
        cannot accuse a peer. Empty unless all of these parts were compared."""
        tables = [self.results[index].cosines for index in self.proposal.measured_parts]
        means = {}
        for place, peer_id in enumerate(self.contributions if all(tables) else ()):
            found = sorted(cosine for table in tables if (cosine := table[place]) is not None)
            if middle := found[1:-1] or found:
                means[peer_id] = sum(middle) // len(middle)
        return means

    def counted_tokens(self, run: RunConfig, base: GlobalState) -> dict[str, int]:
        """Peer id -> its tokens that count when this commit is applied to `base`."""
        return standing.counted_tokens(run, base, self.supported_tokens, self.used)

    def roster_after(self, run: RunConfig, roster: Roster | None) -> Roster | None:
        """The roster of the version that this commit makes from one with `roster`."""
        if run.averaging.method.is_exact:  # the exact mean needs the gradients of all peers
            return None
        used = {peer_id: self.supported_tokens[peer_id] for peer_id in self.used}
        workers = used.keys() - standing.negligible(used, run.averaging.tokens_per_round)
        proposal = self.proposal
        voters = roster.committee if roster is not None else [p for p in proposal.members if p in workers]
        votes = [bits for p, bits in zip(proposal.members, self.endorsements, strict=False) if p in voters]
        endorsed = [
            peer_id
            for index, peer_id in enumerate(proposal.seating.applicants if proposal.seating else ())
            if 2 * sum(bits >> index & 1 for bits in votes) > len(voters)
        ]
        rotates = run.is_private and proposal.seating is not None and proposal.seating.rotates
        outcome = RoundOutcome(proposal.base, self.signers, workers, endorsed, used, proposal.fragment, rotates)
        return next_roster(run, roster, outcome)

    def check(self, num_blocks: int, *, max_claim: int) -> None:
        """Check form, limits and all signatures, but not the base. Raises BadMessage."""
        proposal = self.proposal
        proposal.check(num_blocks)
        members = [contributor.member for contributor in self.contributors]
        if len(set(members)) != len(members) or max(members) >= len(proposal.members):
            raise BadMessage("a commit with a contributor that is not a member or is named twice")
        if max(contributor.tokens for contributor in self.contributors) > max_claim:
            raise BadMessage("a commit with a contribution of too many tokens", why=f"the limit is {max_claim}")
        if len(self.results) != len(proposal.parts):
            raise BadMessage("a commit without a result for each part")
        self._is_signed  # noqa: B018 - cached, since a commit is checked when it is fetched and when it is applied

    @cached_property
    def _is_signed(self) -> Literal[True]:
        """Check the signatures. Raises BadMessage if one is missing or wrong."""
        proposal = self.proposal
        for index, (result, part) in enumerate(zip(self.results, proposal.parts, strict=True)):
            if not result.fits(len(self.contributors)):
                raise BadMessage("a commit with a result whose lists do not match its contributors")
            message = result.message(proposal.id, index, self.contributors)
            if not verify(proposal.members[part.reducer], message, bytes.fromhex(result.signature)):
                raise BadMessage("a commit with a result that its reducer did not sign")
        self._check_signatures()
        message = commit_message(proposal.id, self.contributors, self.results)
        if not verify(proposal.opener, message, bytes.fromhex(self.signature)):
            raise BadMessage("a commit that its opener did not sign")
        return True

    def _check_signatures(self) -> None:
        tokens = {contributor.member: contributor.tokens for contributor in self.contributors}
        if len(self.signatures) != len(self.proposal.members) or not all(self.signatures[member] for member in tokens):
            raise BadMessage("a commit without the signature of each contributor")
        endorsements = self.endorsements or [0] * len(self.signatures)
        if len(endorsements) != len(self.signatures) or not all(map(self.proposal.is_endorsement, endorsements)):
            raise BadMessage("a commit with endorsements that do not match its members and applicants")
        for member, (signature, endorsed) in enumerate(zip(self.signatures, endorsements, strict=True)):
            if endorsed and not signature:
                raise BadMessage("a commit with an endorsement that nobody signed")
            message = member_message(self.proposal.id, tokens.get(member, 0), endorsed)
            if signature and not verify(self.proposal.members[member], message, bytes.fromhex(signature)):
                raise BadMessage("a commit with a contribution that its member did not sign")


def canonical_bytes(message: Hashed) -> bytes:
    """The canonical encoding of a message, so that all peers compute the same hash."""
    return _canonical_json(message.document).encode()


def member_message(proposal_id: str, tokens: int, endorsed: int = 0) -> bytes:
    """What a member signs when it takes part in a proposal."""
    return _signed("member", proposal_id, tokens, *([endorsed] if endorsed else []))


def push_message(proposal_id: str, part: int, tokens: int, data_hash: str) -> bytes:
    """What a member signs when it sends its contribution to a part. `data_hash`: SHA-256 of its bytes."""
    return _signed("push", proposal_id, part, tokens, data_hash)


def is_signed_push(
    proposal_id: str, part: int, peer_id: str, *, tokens: int, data_hash: str, signature: object
) -> bool:
    """Whether that member has signed this contribution."""
    if not isinstance(signature, str) or not re.fullmatch("[0-9a-f]{128}", signature):
        return False
    return verify(peer_id, push_message(proposal_id, part, tokens, data_hash), bytes.fromhex(signature))


def result_message(
    proposal_id: str,
    part: int,
    contributors: Sequence[Contributor],
    result_hash: str,
    worksheet: str,
    kept: Sequence[int] = (),
    supported: Sequence[int] = (),
    cosines: Sequence[int | None] = (),
) -> bytes:
    """What the reducer of a part signs. Empty lists at the end are left out."""
    made_from: list[object] = [worksheet, list(kept), list(supported), list(cosines)]
    while made_from[-1] == []:
        made_from.pop()
    return _signed("result", proposal_id, part, [(c.member, c.tokens) for c in contributors], result_hash, *made_from)


def commit_message(proposal_id: str, contributors: Sequence[Contributor], results: Sequence[PartResult]) -> bytes:
    return _signed(
        "commit", proposal_id, [one.document for one in contributors], [result.document for result in results]
    )


def make_commit(
    keypair: Keypair,
    proposal: RoundProposal,
    contributors: list[Contributor],
    results: list[PartResult],
    signatures: list[str],
    endorsements: Sequence[int] = (),
) -> Commit:
    """Build and sign a commit. `signatures`, `endorsements`: see `Commit`."""
    signature = keypair.sign(commit_message(proposal.id, contributors, results)).hex()
    return Commit(
        proposal=proposal,
        contributors=contributors,
        results=results,
        signature=signature,
        signatures=signatures,
        endorsements=list(endorsements) if any(endorsements) else [],
    )


def _signed(kind: str, *content: object) -> bytes:
    return f"swarm {kind}\0".encode() + _canonical_json(content).encode()


ContributorTokens = tuple[tuple[int, int], ...]
"""These are the member number and the tokens of each contributor to a round, in the order of the members."""


def contributors_of(answers: dict[int, int]) -> ContributorTokens:
    """The contributors of a round with their tokens, sorted by id. `answers`: member -> tokens. A member with none is
    no contributor."""
    return tuple((member, tokens) for member, tokens in sorted(answers.items()) if tokens > 0)

"""The inputs of a part's result, so that other members can recompute it (part_checks.py).

Members sign what they send to a reducer. The reducer lists the hashes of it, and of its own feedback, in a worksheet,
whose hash it signs together with the result. So it can neither change the list afterwards nor invent contributions, and
its feedback is that of a result that was open to the same check.
"""

import asyncio
import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from pydantic import Field

from swarm.averaging.commits.history import CommitHistory
from swarm.averaging.commits.messages import Part, PartResult, Tokens, canonical_bytes
from swarm.averaging.context import RoundContext
from swarm.averaging.state.policy import MAX_MEMBERS, MAX_PARTS
from swarm.codec.quantise import QuantizedVector
from swarm.errors import BadMessage, PeerRefused
from swarm.host.blobs import Blob
from swarm.network.transport.incoming_requests import Answer
from swarm.network.wire.records import Digest, Hashed

KEPT_S = 30.0
"""How long a reducer can show its work after a commit"""
LONGEST_KEPT_S = 600.0
"""The same for work that a peer has begun to check, since each answer may wait behind the bodies of rounds"""
MAX_FEEDBACK_VERSIONS = 16
"""Older feedback is dropped, or others might not know the commit that it belongs to"""


class Worksheet(Hashed):
    """Lists have one item for each contributor of the commit, by member."""

    proposal_id: Digest
    part: Annotated[int, Field(ge=0, lt=MAX_PARTS)]
    contributions: Annotated[list[Digest], Field(min_length=1, max_length=MAX_MEMBERS)]
    believed: Annotated[list[Tokens], Field(min_length=1, max_length=MAX_MEMBERS)]
    """The tokens that the reducer believes of those that each contributor claims (reduce/trust.py)"""
    feedback: Digest | Literal[""]
    """The digest of the quantization error that was added, or an empty string if none was"""
    feedback_version: Annotated[int, Field(ge=0, le=2**40)]
    """The version whose result left that error, or 0 if there is none"""
    left: Digest | Literal[""]
    """The digest of the quantization error that this result leaves"""

    @property
    def hash(self) -> str:
        return hashlib.sha256(canonical_bytes(self)).hexdigest()


@dataclass(frozen=True)
class SignedContribution:
    """One member's contribution to a part, as received."""

    tokens: int
    """0: it has nothing to contribute"""
    data: Blob = field(repr=False)
    hash: str
    signature: str


@dataclass(frozen=True)
class Feedback:
    """The quantization error that a committed result of a part has left to its reducer."""

    values: QuantizedVector
    version: int
    worksheet: Worksheet
    """The worksheet of that result"""

    def fits(self, part: Part, reducer: str, version: int, history: CommitHistory) -> bool:
        """Whether others can tell that a result for `version` may contain it: `history` has the commit, in which
        `reducer` made that result of the same blocks."""
        return (
            version - self.version <= MAX_FEEDBACK_VERSIONS
            and committed_result(history, self.version, part, reducer, self.worksheet) is not None
        )


def committed_result(
    history: CommitHistory, version: int, part: Part, reducer: str, worksheet: Worksheet
) -> PartResult | None:
    """The result in the commit of `version` that `reducer` made of these blocks by this worksheet."""
    commit = history.commit(version)
    if commit is None:
        return None
    return next(
        (
            result
            for result, other in zip(commit.results, commit.proposal.parts, strict=True)
            if (other.start, other.end, commit.proposal.reducer_of(other)) == (part.start, part.end, reducer)
            and result.worksheet == worksheet.hash
        ),
        None,
    )


@dataclass(frozen=True)
class ShownWork:
    """The inputs from which a result was made."""

    worksheet: Worksheet
    contributions: Sequence[SignedContribution]
    feedback: Feedback | None
    left: Blob

    def answer(self, item: object) -> Answer:
        """Answer a request for one item: "worksheet", "feedback", "left", or the number of a contribution."""
        if item == "worksheet":
            earlier = self.feedback.worksheet.document if self.feedback else None
            return {"worksheet": self.worksheet.document, "earlier": earlier}, b""
        if item == "feedback" and self.feedback is not None:
            return {}, self.feedback.values.data[:]
        if item == "left":
            return {}, self.left[:]
        if type(item) is int and 0 <= item < len(self.contributions):
            contribution = self.contributions[item]
            return {"signature": contribution.signature}, contribution.data[:]
        raise BadMessage("a request for an item that a worksheet does not have")


class WorkArchive:
    """What one reducer can show: results of proposals in progress, and those of the last commits for a while."""

    def __init__(self, context: RoundContext) -> None:
        self._context = context
        self._works: dict[str, ShownWork] = {}
        """The works, by the hashes of their worksheets"""
        self._requested: set[str] = set()

    def add(self, work: ShownWork) -> None:
        self._works[work.worksheet.hash] = work

    def drop(self, proposal_id: str) -> None:
        """Drop the work of a proposal that has failed or expired."""
        self._works = {key: work for key, work in self._works.items() if work.worksheet.proposal_id != proposal_id}
        self._requested &= self._works.keys()

    def expire_later(self, proposal_id: str) -> None:
        if any(work.worksheet.proposal_id == proposal_id for work in self._works.values()):
            loop = asyncio.get_running_loop()
            loop.call_later(KEPT_S, self._drop_unrequested, proposal_id)
            loop.call_later(LONGEST_KEPT_S, self.drop, proposal_id)

    def _drop_unrequested(self, proposal_id: str) -> None:
        for key in self._works.keys() - self._requested:
            if self._works[key].worksheet.proposal_id == proposal_id:
                del self._works[key]

    def answer(self, header: Mapping[str, Any]) -> Answer:
        """Answer a request for an item of the work with this worksheet. Raises NetworkError."""
        work = self._works.get(str(header.get("worksheet")))
        if work is None:
            raise PeerRefused("this peer no longer has that worksheet")
        self._requested.add(work.worksheet.hash)
        return work.answer(header.get("item"))

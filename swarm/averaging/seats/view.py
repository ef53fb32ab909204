"""What a peer knows of the newest roster of a fragment: from its own state, or from a notice.

A notice is the newest commit with the roster that it was made under. Its members have signed the roster's hash, so a
peer that knows most of them believes it, and computes the next roster without any weights. Seats change slowly, which
lets a peer skip commits.
"""

import json
import zlib
from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from swarm.averaging.commits.apply import max_claimed_tokens
from swarm.averaging.commits.messages import Commit
from swarm.averaging.state import outer_step
from swarm.averaging.state.roster import MAX_LISTED_PEERS, Roster
from swarm.config import RunConfig
from swarm.errors import BadMessage
from swarm.network.wire.frames import parse_json
from swarm.network.wire.records import Contact, Strict, parse

MAX_SILENCES = 32
MAX_ROSTER_NOTICE_BYTES = 192 * 1024


class RosterNotice(Strict):
    commit: Commit
    roster: Roster
    """The roster before the commit"""
    contacts: Annotated[list[Contact], Field(max_length=MAX_LISTED_PEERS)] = []
    """The addresses of the committee. Nobody has signed them"""

    @property
    def version(self) -> int:
        return self.commit.proposal.version

    def encode(self) -> bytes:
        """The notice as bytes. It is compressed, since it repeats peer ids and is most of what a waiting peer sends."""
        return zlib.compress(json.dumps(self.model_dump(), separators=(",", ":")).encode())

    @staticmethod
    def decode(data: bytes) -> RosterNotice:
        """Read a notice from its compressed form. Raises BadMessage."""
        try:
            return parse(RosterNotice, parse_json(zlib.decompressobj().decompress(data, MAX_ROSTER_NOTICE_BYTES)))
        except zlib.error as error:
            raise BadMessage("a notice that cannot be decompressed", why=str(error)) from None

    def check(self, run: RunConfig, fragment: int) -> None:
        """Check form and signatures, but not who the signers are. Raises BadMessage."""
        proposal = self.commit.proposal
        if proposal.fragment != fragment or proposal.seating is None or proposal.seating.roster != self.roster.hash:
            raise BadMessage("a notice whose commit was made for another fragment or under another roster")
        self.commit.check(proposal.parts[-1].end, max_claim=max_claimed_tokens(run))

    def is_signed_by(self, committee: Collection[str], *, share: float = 0.5) -> bool:
        """Whether more than this share of `committee` has signed it."""
        return len(self.commit.signers.intersection(committee)) > share * len(committee)


@dataclass(frozen=True)
class RosterView:
    """What a waiting peer knows of a fragment's roster and progress. Times are those of the event loop."""

    version: int
    roster: Roster
    """The newest one that there was"""
    is_dissolved: bool
    """Whether the fragment has no roster at this version"""
    signed_tokens: int
    """The fragment has at least these"""
    claimed_tokens: int
    """It has at most these"""
    heard_at: float
    patience_s: float
    """The next version is expected within this time"""
    is_own: bool
    """Whether it is that of this peer's state, and not of a notice"""
    is_confirmed: bool = True
    """False: it is that of the state with which this peer began, which may be old"""
    flops_to_beat: float = 0.0
    """The value of `Seating.flops_to_beat`"""

    def silences(self, now: float) -> int:
        """How often `patience_s` has passed without a new version."""
        return min(MAX_SILENCES, int((now - self.heard_at) / self.patience_s))

    def believes(self, notice: RosterNotice, now: float) -> bool:
        """Whether to accept a notice. Most of the committee must have signed. After each silence half as many suffice,
        since the others may be gone for good (I5)."""
        return notice.is_signed_by(self.roster.committee, share=0.5 / 2 ** self.silences(now))

    def tokens(self, now: float) -> int:
        """The fragment's token count. Claims count once it is clear that no further commit will confirm them."""
        return self.claimed_tokens if self.silences(now) else self.signed_tokens


def patience_s(run: RunConfig, push_s: float = 0.0) -> float:
    """Time for two rounds. `push_s`: of the newest proposal, which is about twice what a round takes."""
    return 2 * (max(run.averaging.max_round_s, run.averaging.min_round_s) + push_s)


def view_of_notice(run: RunConfig, notice: RosterNotice, now: float) -> RosterView:
    commit = notice.commit
    proposal = notice.commit.proposal
    assert proposal.seating is not None
    after = commit.roster_after(run, notice.roster)
    claims = {peer_id: commit.supported_tokens[peer_id] for peer_id in commit.used}
    return RosterView(
        proposal.version,
        after or notice.roster,
        is_dissolved=after is None,
        signed_tokens=proposal.seating.tokens,
        claimed_tokens=proposal.seating.tokens + sum(outer_step.progress_of_commit(run, claims).values()),
        heard_at=now,
        patience_s=patience_s(run, proposal.push_s),
        is_own=False,
        flops_to_beat=proposal.seating.flops_to_beat,
    )

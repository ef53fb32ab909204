"""What the commits of a fragment have established besides weights and contributors. It is part of the state and of
its digest, so a peer that downloads a state decides like one that has applied every commit (I1).

The owner of a run changes it with an `Amendment`. An opener adds the newest one to its round, and it holds from the
version that this round makes. Each amendment repeats what earlier ones have changed, so only the newest one matters.
"""

import dataclasses
import json
from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import Field

from swarm.averaging.state.agreement import NO_AGREEMENT, UpdateAgreement
from swarm.averaging.state.roster import Roster
from swarm.config import MAX_FRAGMENTS, PhaseConfig, RunConfig, TrainConfig
from swarm.errors import BadMessage, ConfigError
from swarm.network.wire.keys import Keypair, verify
from swarm.network.wire.records import (
    MAX_TOKENS,
    OMITTED_IF_EMPTY,
    DeclaredText,
    Digest,
    Fingerprint,
    Strict,
    TokenCount,
)
from swarm.units import format_bytes

MAX_LISTED_AMENDMENTS = 24
"""A state lists the newest ones, so that it fits into the header of a message and of its file"""
SAME_SCHEDULE = "no change"
MAX_TEXTS = 32
"""An amendment lists them all, and must fit into a round's proposal"""
MAX_EARLIER_VERSIONS = 4
MAX_RESCALED_DECAY = 0.1
RATE_CUT = 1 / 3
"""The factor by which a harmful default rate is lowered (evaluation/online/rate_watch.py)"""

_Count = Annotated[int, Field(ge=0, le=2**40)]


class AddedText(Strict):
    """The text that the owner has added to the run's shared text."""

    digest: Digest
    """The digest of its list of chunks (data/shared/additions.py)"""
    size: _Count
    """Its size in bytes"""
    restart_tokens: Annotated[int, Field(ge=0, le=MAX_TOKENS)]
    """The learning rate is at its peak again at this progress; near the end of a schedule, little would be learned"""


class RunText(DeclaredText):
    """A text that the run lists (private_data/plan.py)."""

    holder: Annotated[str, Field(max_length=80)]
    """The peer id of the member who declared it"""
    name: Annotated[str, Field(max_length=40)]
    """The name of that member"""
    limit: TokenCount = MAX_TOKENS
    """The most tokens that count, or 0 if the run goes on without this text"""
    share: Annotated[float, Field(ge=0, le=1)] = 1.0
    """Its share of the tokens that the run has left"""
    earlier: Annotated[list[Fingerprint], Field(max_length=MAX_EARLIER_VERSIONS), OMITTED_IF_EMPTY] = []
    """The versions that it has replaced, newest first"""
    num_similar: Annotated[_Count, OMITTED_IF_EMPTY] = 0
    """How many of those differ so little that they count as copies"""
    new_tokens: Annotated[TokenCount, OMITTED_IF_EMPTY] = 0
    """The tokens in rows that the previous version lacks"""
    is_suspended: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the run goes on without it until a peer reads it again"""

    @property
    def counted_tokens(self) -> int:
        return 0 if self.is_suspended else min(self.tokens, self.limit)

    @property
    def lacks_fingerprint(self) -> bool:
        """Whether an unshared text has no fingerprint. A stored list may know a text by its size alone. Only the owner
        can sign another list."""
        return not self.is_shared and not self.fingerprint

    @property
    def label(self) -> str:
        return "(shared)" if self.is_shared else self.name


class Changes(Strict):
    """The owner's changes to the run config."""

    number: _Count = 0
    """The number is higher than that of every earlier amendment, so that none can be replayed"""
    learning_rate: Annotated[float, Field(gt=0, le=10)] | None = None
    total_tokens: Annotated[int, Field(ge=1, le=MAX_TOKENS)] | None = None
    is_stopped: bool = False
    rollback_number: _Count = 0
    """The number of the newest amendment that asked for a rollback, or 0 if none has"""
    rollback_version: _Count = 0
    """The version of the first fragment to which it returns"""
    added_text: AddedText | None = None
    withholds_text: bool = False
    """Whether no peer sends the shared text, because the owner has deleted rows of it"""
    rate_cuts: Annotated[int, Field(ge=0, le=100)] = 0
    """How often a default rate was lowered to reach `learning_rate`, or 0 if that has another origin"""

    def has_default_rate(self, run: RunConfig) -> bool:
        """Whether swarm has chosen the present learning rate, and so may lower it."""
        if self.learning_rate is not None:
            return self.rate_cuts > 0
        return run.train.learning_rate == run.train.default_rate

    def applied_to(self, run: RunConfig) -> RunConfig:
        """The run with this schedule. It has another `run_id`, which must not be used. Raises ConfigError."""
        if self.learning_rate is None and self.total_tokens is None and self.added_text is None:
            return run
        train = _with_length(run, self.total_tokens or run.train.total_tokens)
        train = dataclasses.replace(
            train,
            learning_rate=self.learning_rate or train.learning_rate,
            warmup_tokens=max(train.warmup_tokens, self.added_text.restart_tokens if self.added_text else 0),
        )
        return dataclasses.replace(run, train=train, phases=_phases_with_length(run, train.total_tokens))

    def describe(self, before: Changes) -> str:
        """What differs from `before`, for a person."""
        sizes = [changes.added_text.size if changes.added_text else 0 for changes in (self, before)]
        changed = {
            f"{format_bytes(max(0, sizes[0] - sizes[1]))} of text added": self.added_text != before.added_text,
            f"back to the weights of version {self.rollback_version}": self.rollback_number != before.rollback_number,
            f"learning rate {self.learning_rate or 0:g}": self.learning_rate != before.learning_rate,
            f"length {self.total_tokens or 0:,} tokens": self.total_tokens != before.total_tokens,
            f"shared text {'withheld' if self.withholds_text else 'sent again'}": (
                self.withholds_text != before.withholds_text
            ),
            "stopped" if self.is_stopped else "continued": self.is_stopped != before.is_stopped,
        }
        return ", ".join(text for text, differs in changed.items() if differs) or SAME_SCHEDULE


def _with_length(run: RunConfig, total_tokens: int) -> TrainConfig:
    """A shortened run keeps the share of its warm-up. An extended one keeps its tokens, so that the rate does not drop
    back into it. The weights of a long run decay by the same total at any length. In a `sync` run, only the length
    changes."""
    train = dataclasses.replace(run.train, total_tokens=total_tokens)
    planned = run.train.total_tokens
    if run.averaging.method.is_exact:
        return train
    if total_tokens < planned:
        train = dataclasses.replace(train, warmup_tokens=train.warmup_tokens * total_tokens // planned)
    if run.averaging.method.is_long:
        most = max(MAX_RESCALED_DECAY, train.weight_decay)
        train = dataclasses.replace(train, weight_decay=min(most, train.weight_decay * (planned / total_tokens)))
    return train


def _phases_with_length(run: RunConfig, total_tokens: int) -> list[PhaseConfig]:
    """The phases keep their shares of a shortened run. In an extended one, only the last phase grows."""
    if len(run.phases) < 2 or run.averaging.method.is_exact:
        return run.phases
    planned = run.train.total_tokens
    lengths = [max(1, tokens * min(total_tokens, planned) // planned) for tokens in run.phase_lengths()[:-1]]
    return [dataclasses.replace(one, tokens=tokens) for one, tokens in zip(run.phases, [*lengths, None], strict=True)]


class Amendment(Strict):
    changes: Changes
    rollback_digests: Annotated[list[Digest], Field(max_length=MAX_FRAGMENTS)] = []
    """The digest of the state of each fragment to which the rollback returns"""
    texts: Annotated[list[RunText], Field(max_length=MAX_TEXTS), OMITTED_IF_EMPTY] = []
    """The texts are not among the `changes`, since no commit depends on them"""
    signature: Annotated[str, Field(pattern=r"^[0-9a-f]{128}$")]

    def check(self, run: RunConfig) -> None:
        """Validate the amendment. Raises BadMessage unless the owner has signed it for this run, and the run can be
        changed in this way."""
        owner = run.access.owner if run.access is not None else None
        message = _amendment_message(run, self.changes, self.rollback_digests, self.texts)
        if owner is None or not verify(owner, message, bytes.fromhex(self.signature)):
            raise BadMessage("an amendment that the owner of this run did not sign")
        is_rollback = self.changes.rollback_number > 0
        is_allowed = not is_rollback or not run.averaging.method.is_exact
        if len(self.rollback_digests) != run.fragments * is_rollback or not is_allowed:
            raise BadMessage("an amendment with a rollback that does not fit the run")
        if self.changes.added_text is not None and not run.text_digest:
            raise BadMessage("an amendment that adds text to a run that shares none")
        try:
            self.changes.applied_to(run)
        except ConfigError as error:
            raise BadMessage("an amendment that makes the run invalid", why=error.summary) from None


def sign_amendment(
    keypair: Keypair, run: RunConfig, changes: Changes, rollback_digests: list[str], texts: Sequence[RunText] = ()
) -> Amendment:
    signature = keypair.sign(_amendment_message(run, changes, rollback_digests, texts)).hex()
    return Amendment(changes=changes, rollback_digests=rollback_digests, texts=list(texts), signature=signature)


def _amendment_message(run: RunConfig, changes: Changes, digests: list[str], texts: Sequence[RunText]) -> bytes:
    content = [run.run_id, changes.model_dump(exclude_defaults=True), digests, *(text.model_dump() for text in texts)]
    return b"swarm amendment\0" + json.dumps(content, sort_keys=True, separators=(",", ":")).encode()


class AppliedChanges(Strict):
    changes: Changes
    version: _Count
    """The version of this fragment from which they hold"""
    tokens: Annotated[int, Field(ge=0, le=MAX_TOKENS)]
    """The tokens of that version"""


class ControlState(Strict):
    result_size: Annotated[float, Field(ge=0)] = 0.0
    """The usual size of recent results (result_size.py)"""
    amendments: Annotated[list[AppliedChanges], Field(max_length=MAX_LISTED_AMENDMENTS)] = []
    """The applied amendments, oldest first"""
    roster: Roster | None = None
    """The roster, or None if every holder trains"""
    chunk_hash: Literal["sha256", "blake3"] = "sha256"
    """The hash function of the chunks of the state (global_state.py)"""
    agreement: UpdateAgreement = NO_AGREEMENT

    @property
    def changes(self) -> Changes:
        """What holds now."""
        return self.amendments[-1].changes if self.amendments else NO_CHANGES

    @property
    def rollback_tokens(self) -> int:
        """The tokens of the version that the newest rollback has made; 0 if there was none."""
        number = self.changes.rollback_number
        return next((one.tokens for one in self.amendments if number and one.changes.rollback_number == number), 0)

    def is_rolled_back_by(self, amendment: Amendment | None) -> bool:
        return amendment is not None and amendment.changes.rollback_number > self.changes.rollback_number

    def with_changes(self, changes: Changes, *, version: int, tokens: int) -> ControlState:
        listed = [*self.amendments, AppliedChanges(changes=changes, version=version, tokens=tokens)]
        return self.model_copy(update={"amendments": listed[-MAX_LISTED_AMENDMENTS:]})

    def described_amendments(self) -> list[tuple[int, int, str]]:
        """(version, tokens, what changed) of each listed amendment."""
        earlier = [NO_CHANGES, *(one.changes for one in self.amendments)]
        return [
            (one.version, one.tokens, one.changes.describe(before))
            for before, one in zip(earlier, self.amendments, strict=False)
            if one.changes.describe(before) != SAME_SCHEDULE
        ]

    def canonical(self) -> bytes:
        """The bytes that the digest covers. They are the same on every peer, and empty if nothing is established."""
        document = self.model_dump(exclude_defaults=True)
        return json.dumps(document, sort_keys=True, separators=(",", ":")).encode() if document else b""


NO_CHANGES, NO_CONTROL = Changes(), ControlState()

"""The validation totals of a private run's members on their own texts, and the choice of the result on all of them.

The owner stores the totals of all such members, and a member only its own (evaluation/online/score_exchange.py).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Annotated

from pydantic import Field, TypeAdapter

from swarm.events import Validation
from swarm.host.home import atomic_write
from swarm.network.wire.records import Strict, TokenCount
from swarm.train.storage.validation_record import MAX_CURVE_POINTS, ValidationRecord, is_clearly_better

MEMBER_SCORES_FILE = "member-scores.json"


class Totals(Strict):
    """The fields of a `Validation` that tell nothing about a single row."""

    swarm_tokens: TokenCount
    loss: float
    targets: TokenCount
    right: TokenCount
    questions: TokenCount
    ranks_pairs: bool
    reward: float | None
    reward_error: float


class MemberScores(Strict):
    name: Annotated[str, Field(max_length=100)]
    held_out: Annotated[str, Field(max_length=100)]
    curve: Annotated[list[Totals], Field(max_length=MAX_CURVE_POINTS)]
    """Empty if the member has not measured the model"""

    @classmethod
    def of(cls, name: str, results: Sequence[Validation]) -> MemberScores:
        curve = [Totals(**vars(result)) for result in results]
        return cls(name=name, held_out=results[-1].held_out if results else "", curve=curve)

    @property
    def results(self) -> list[Validation]:
        return [Validation(**totals.model_dump()) for totals in self.curve]

    def has_text_of(self, record: ValidationRecord) -> bool:
        """The part of a digest after the dash only says for how many rows there was time."""
        return self.held_out.partition("-")[0] == record.held_out.partition("-")[0]


_BY_PEER_ID = TypeAdapter(dict[str, MemberScores])


def read_member_scores(folder: Path) -> dict[str, MemberScores]:
    try:
        return _BY_PEER_ID.validate_json((folder / MEMBER_SCORES_FILE).read_bytes())
    except (OSError, ValueError):
        return {}


def write_member_scores(folder: Path, members: dict[str, MemberScores]) -> None:
    """Raises HomeError."""
    atomic_write(folder / MEMBER_SCORES_FILE, _BY_PEER_ID.dump_json(members))


def is_best_for_all(record: ValidationRecord, members: dict[str, MemberScores], contributors: Collection[str]) -> bool:
    """Whether the best checkpoint of `record` is clearly better than its newest weights on all members' rows together.
    It is not if a score is missing, since the newest weights have trained longest on every text."""
    others = [member.results for member in members.values() if not member.has_text_of(record)]
    is_on_own_text = len(others) < len(members)
    if is_on_own_text and not members.keys() >= set(contributors):
        return False
    if not others:
        return record.prefers_best
    at, best, newest = record.best.swarm_tokens, [record.best], [record.newest]
    for results in others:
        before = [result for result in results if result.swarm_tokens <= at]
        after = [result for result in results if result.swarm_tokens >= at]
        if not (before and after) or after[-1].swarm_tokens < record.newest.swarm_tokens:
            return False
        # members rarely measure the very same weights, so the worse of the two nearest results stands in
        best.append(max(before[-1], after[0], key=lambda one: one.loss if one.reward is None else -one.reward))
        newest.append(after[-1])
    is_candidate = 0 < at < record.newest.swarm_tokens and not record.misses_added_text
    return is_candidate and is_clearly_better(_pooled(best), _pooled(newest))


def _pooled(results: Sequence[Validation]) -> Validation:
    targets, questions = sum(one.targets for one in results), sum(one.questions for one in results)
    reward = sum((one.reward or 0.0) * one.questions for one in results) / max(1, questions)
    return Validation(
        swarm_tokens=results[0].swarm_tokens,
        loss=sum(one.loss * one.targets for one in results) / max(1, targets),
        targets=targets,
        right=sum(one.right for one in results),
        questions=questions,
        reward=None if results[0].reward is None else reward,
        reward_error=max(one.reward_error for one in results),
    )

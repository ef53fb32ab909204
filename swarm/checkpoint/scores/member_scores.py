"""The validation totals of a private run's members on their own texts, and the choice of the result on all of them.

The owner stores the totals of all such members, and a member only its own (evaluation/online/score_exchange.py).
"""

from collections.abc import Collection, Sequence
from typing import Annotated

from pydantic import Field, TypeAdapter

from swarm.checkpoint.scores.validation_record import MAX_CURVE_POINTS, PairedResults, ValidationRecord
from swarm.checkpoint.scores.verdict import METRICS, PairedTotals, paired_totals
from swarm.events import Validation
from swarm.home.run_store import RunStore
from swarm.network.wire.records import Strict, TokenCount

_Rows = Annotated[int, Field(ge=0, le=1_000_000)]


class _PairedTotals(Strict):
    """`PairedTotals` as a message."""

    rows: _Rows
    before: float
    after: float
    squares: Annotated[float, Field(ge=0)]
    rose: _Rows
    fell: _Rows
    is_binary: bool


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
    paired: Annotated[dict[str, _PairedTotals], Field(max_length=len(METRICS))] = {}
    """This result compared with the member's newest one, by metric"""

    @classmethod
    def of(cls, result: Validation, newest: Validation) -> Totals:
        totals = paired_totals(result.rows, newest.rows)
        return cls(**vars(result), paired={metric: _PairedTotals(**vars(one)) for metric, one in totals.items()})

    @property
    def result(self) -> Validation:
        return Validation(**self.model_dump(exclude={"paired"}))


class MemberScores(Strict):
    name: Annotated[str, Field(max_length=100)]
    held_out: Annotated[str, Field(max_length=100)]
    curve: Annotated[list[Totals], Field(max_length=MAX_CURVE_POINTS)]
    """The member's results. The list is empty if the member has not measured the model"""

    @classmethod
    def of(cls, name: str, results: Sequence[Validation]) -> MemberScores:
        curve = [Totals.of(result, results[-1]) for result in results]
        return cls(name=name, held_out=results[-1].held_out if results else "", curve=curve)

    @property
    def results(self) -> list[Validation]:
        return [totals.result for totals in self.curve]

    def has_text_of(self, record: ValidationRecord) -> bool:
        return _text_of(self.held_out) == _text_of(record.held_out)

    def compare(self, best_tokens: int, newest_tokens: int) -> PairedResults | None:
        """This member's results for the models with these tokens, or None if it has not measured both."""
        points = [one for one in self.curve if one.paired] or self.curve
        before = [one for one in points if one.swarm_tokens <= best_tokens]
        after = [one for one in points if one.swarm_tokens >= best_tokens]
        if not before or not after or after[-1].swarm_tokens < newest_tokens:
            return None
        # members rarely measure the very same weights, so the worse of the two nearest results stands in
        best = max(before[-1], after[0], key=lambda one: one.loss if one.reward is None else -one.reward)
        totals = {metric: PairedTotals(**one.model_dump()) for metric, one in best.paired.items()}
        return PairedResults(best.result, after[-1].result, totals)


_BY_PEER_ID = TypeAdapter(dict[str, MemberScores])


def read_member_scores(store: RunStore) -> dict[str, MemberScores]:
    return store.member_scores.read(_BY_PEER_ID.validate_json) or {}


def write_member_scores(store: RunStore, members: dict[str, MemberScores]) -> None:
    """Store the members' scores, now or as soon as there is room."""
    store.member_scores.write_soon(_BY_PEER_ID.dump_json(members))


def is_best_for_all(record: ValidationRecord, members: dict[str, MemberScores], contributors: Collection[str]) -> bool:
    """Whether the best checkpoint of `record` is clearly better than its newest weights on all members' rows together.
    It is not if a score is missing, since the newest weights have trained longest on every text."""
    others = [member for member in members.values() if not member.has_text_of(record)]
    is_on_own_text = len(others) < len(members)
    if is_on_own_text and not members.keys() >= set(contributors):
        return False
    texts = {}  # by digest, so that the rows of two members with the same file count once
    for member in others:
        if results := member.compare(record.best.swarm_tokens, record.newest.swarm_tokens):
            texts[_text_of(member.held_out)] = results
    if any(_text_of(member.held_out) not in texts for member in others):
        return False
    return record.prefers_best_with(list(texts.values()))


def _text_of(held_out: str) -> str:
    """The part of a digest after the dash only says for how many rows there was time."""
    return held_out.partition("-")[0]

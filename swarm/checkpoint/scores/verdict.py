"""Whether one model is better than another on the same rows. Every view and the choice of the export use this rule.

The rule needs only sums over the rows. Those of several texts can be added, so members need not reveal their rows.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

lazy from scipy import stats

ScoreVerdict = Literal["better", "worse", "within noise", ""]
RowScores = dict[str, list[float | None]]
"""For each of `METRICS`, the value of each row; None for a row that cannot be scored"""
METRICS = ("reward", "ranking", "loss")
LEVEL = 0.05
CLEAR_LOSS_SHARE = 0.01
"""A smaller relative difference of two losses does not matter, however many tokens they were measured on"""
FEWEST_ROWS = 10
UNCLEAR, TOO_FEW_ROWS = "no clear change", "too few rows to tell"
DEGENERATED = "the answers have degenerated"
DEGENERATE_SHARE, FEWEST_DEGENERATE = 0.1, 2
"""The answers with a defect must increase by this share and this number to count as degenerated"""


@dataclass(frozen=True)
class PairedTotals:
    """Sums of one metric over the rows on which two models were both measured."""

    rows: int = 0
    before: float = 0.0
    after: float = 0.0
    squares: float = 0.0
    """Sum of the squared differences"""
    rose: int = 0
    """Rows in which the second model has the higher value"""
    fell: int = 0
    is_binary: bool = True
    """Whether every value is 0 or 1"""

    @classmethod
    def of(cls, before: Sequence[float], after: Sequence[float]) -> PairedTotals:
        differences = [new - old for old, new in zip(before, after, strict=True)]
        return cls(
            rows=len(differences),
            before=sum(before),
            after=sum(after),
            squares=sum(difference * difference for difference in differences),
            rose=sum(difference > 0 for difference in differences),
            fell=sum(difference < 0 for difference in differences),
            is_binary={*before, *after} <= {0, 1},
        )

    def __add__(self, other: PairedTotals) -> PairedTotals:
        return PairedTotals(
            rows=self.rows + other.rows,
            before=self.before + other.before,
            after=self.after + other.after,
            squares=self.squares + other.squares,
            rose=self.rose + other.rose,
            fell=self.fell + other.fell,
            is_binary=self.is_binary and other.is_binary,
        )


NO_ROWS = PairedTotals()


def paired_totals(before: RowScores, after: RowScores) -> dict[str, PairedTotals]:
    """The totals of each metric for which both models have rows."""
    totals = {metric: PairedTotals.of(*paired(before, after, metric)) for metric in METRICS}
    return {metric: one for metric, one in totals.items() if one.rows}


def verdict_of(before: RowScores, after: RowScores, *, level: float = LEVEL) -> str:
    """The verdict on the second model, for a single text."""
    return verdict_of_texts([paired_totals(before, after)], level=level)


def verdict_of_texts(texts: Sequence[Mapping[str, PairedTotals]], *, level: float = LEVEL) -> str:
    """The verdict on the rows of all texts together. The first of `METRICS` that has changed significantly decides."""
    totals = {metric: sum((text.get(metric, NO_ROWS) for text in texts), NO_ROWS) for metric in METRICS}
    for metric in METRICS:
        verdict = _judge(totals[metric], metric, level)
        if metric == "loss" and _contradicts_answers(verdict, totals["reward"]):
            continue
        if verdict != "within noise":
            return verdict
    return UNCLEAR if max(one.rows for one in totals.values()) >= FEWEST_ROWS else TOO_FEW_ROWS


def paired(before: RowScores, after: RowScores, metric: str) -> tuple[list[float], list[float]]:
    """The values of both models in the rows that both have."""
    rows = zip(before.get(metric, ()), after.get(metric, ()), strict=False)
    both = [(old, new) for old, new in rows if old is not None and new is not None]
    return [old for old, _ in both], [new for _, new in both]


def judge_metric(before: RowScores, after: RowScores, metric: str, *, level: float = LEVEL) -> ScoreVerdict:
    return _judge(PairedTotals.of(*paired(before, after, metric)), metric, level)


def _contradicts_answers(loss_verdict: ScoreVerdict, rewards: PairedTotals) -> bool:
    """The loss cannot overrule the answers of a task that is mostly solved, since a classifier's loss rises with its
    confidence while its accuracy improves."""
    if max(rewards.before, rewards.after) < rewards.rows / 2 or math.isclose(rewards.before, rewards.after):
        return False
    return loss_verdict == ("worse" if rewards.after > rewards.before else "better")


def _judge(totals: PairedTotals, metric: str, level: float) -> ScoreVerdict:
    gain = totals.after - totals.before
    if metric == "loss":
        gain = -gain
        if not math.isfinite(totals.after):
            return "worse"
        if abs(gain) <= CLEAR_LOSS_SHARE * abs(totals.before):
            return "within noise"
    if _p_value(totals, is_binary=totals.is_binary and metric != "loss") < level:
        return "better" if gain > 0 else "worse"
    return "within noise"


def _p_value(totals: PairedTotals, *, is_binary: bool) -> float:
    """Rows that are right or wrong get McNemar's exact test, and others a paired t-test."""
    changed_rows = totals.rose + totals.fell
    if totals.rows < 2 or not changed_rows:
        return 1.0
    if is_binary:
        return float(stats.binomtest(totals.rose, changed_rows).pvalue)
    mean = (totals.after - totals.before) / totals.rows
    variance_of_mean = (totals.squares / totals.rows - mean * mean) / (totals.rows - 1)
    if variance_of_mean <= 0:  # every row has changed by the same amount, for which the test is undefined
        return 0.0
    return float(2 * stats.t.sf(abs(mean) / math.sqrt(variance_of_mean), totals.rows - 1))


def describe_degeneration(before: Mapping[str, int], after: Mapping[str, int], num_answers: int) -> list[str]:
    """A warning for each defect that has clearly spread. The mappings count the answers that have each defect."""
    return [
        f"{DEGENERATED}: {count} of {num_answers} {defect}, against {before[defect]} before"
        for defect, count in after.items()
        if count - before.get(defect, count) >= max(FEWEST_DEGENERATE, DEGENERATE_SHARE * num_answers)
    ]

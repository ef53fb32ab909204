"""Whether one model is better than another on the same rows. Every view and the choice of the export use this rule."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import Literal

ScoreVerdict = Literal["better", "worse", "within noise", ""]
RowScores = dict[str, list[float | None]]
"""For each of `METRICS`, the value of each row; None for a row that cannot be scored"""
METRICS = ("reward", "ranking", "loss")
LEVEL = 0.05
CLEAR_LOSS_SHARE = 0.01
"""A smaller relative difference of two losses does not matter, however many tokens they were measured on"""
FEWEST_ROWS = 10
UNCLEAR, TOO_FEW_ROWS = "no clear change", "too few rows to tell"


def verdict_of(before: RowScores, after: RowScores, *, level: float = LEVEL) -> str:
    """The first of `METRICS` that has changed significantly decides.

    The loss cannot overrule the answers of a task that is mostly solved, since a classifier's loss rises with its
    confidence while its accuracy improves."""
    old, new = (fmean(values or [0.0]) for values in paired(before, after, "reward"))
    contradiction = "" if max(old, new) < 0.5 or old == new else "worse" if new > old else "better"
    for metric in METRICS:
        verdict = judge_metric(before, after, metric, level=level)
        if verdict != "within noise" and (metric, verdict) != ("loss", contradiction):
            return verdict
    return UNCLEAR if max(len(paired(before, after, metric)[0]) for metric in METRICS) >= FEWEST_ROWS else TOO_FEW_ROWS


def paired(before: RowScores, after: RowScores, metric: str) -> tuple[list[float], list[float]]:
    """The values of both models in the rows that both have."""
    rows = zip(before.get(metric, ()), after.get(metric, ()), strict=False)
    both = [(old, new) for old, new in rows if old is not None and new is not None]
    return [old for old, _ in both], [new for _, new in both]


def judge_metric(before: RowScores, after: RowScores, metric: str, *, level: float = LEVEL) -> ScoreVerdict:
    old, new = paired(before, after, metric)
    gains = [second - first for first, second in zip(old, new, strict=True)]
    if metric != "loss":
        return judge(gains, is_binary={*old, *new} <= {0, 1}, level=level)
    if not math.isfinite(sum(new)):
        return "worse"
    is_small = abs(sum(gains)) <= CLEAR_LOSS_SHARE * abs(sum(old))
    return "within noise" if is_small else judge([-gain for gain in gains], level=level)


def judge(gains: Sequence[float], *, is_binary: bool = False, level: float = LEVEL) -> ScoreVerdict:
    """`gains`: by how much the second model is better in each row. Rows that are right or wrong get McNemar's exact
    test, and others a paired t-test."""
    if len(gains) < 2 or not any(gains):
        return "within noise"
    from scipy import stats  # takes a second, which a command that only shows results should not wait for

    if is_binary:
        chance = stats.binomtest(sum(gain > 0 for gain in gains), sum(gain != 0 for gain in gains)).pvalue
    else:  # the test is undefined without variance
        chance = 0.0 if math.isclose(min(gains), max(gains)) else stats.ttest_1samp(gains, 0.0).pvalue
    return "within noise" if not chance < level else "better" if sum(gains) > 0 else "worse"

"""Whether a difference between two models on the same rows is more than chance, at the 5 % level."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

from swarm.train.storage.scorecard import Verdict

Z = 1.96
_T = (12.71, 4.303, 3.182, 2.776, 2.571)
"""Two-sided quantiles of Student's t with 1 to 5 degrees of freedom"""


def judge(gains: Sequence[float], *, is_binary: bool = False) -> Verdict:
    """`gains`: by how much the second model is better in each row. Rows that are right or wrong get McNemar's exact
    test, and others a paired t-test."""
    total = sum(gains)
    if is_binary:
        changed, fewer = sum(gain != 0 for gain in gains), min(sum(g > 0 for g in gains), sum(g < 0 for g in gains))
        is_clear = 40 * sum(math.comb(changed, count) for count in range(fewer + 1)) < 2**changed
    else:
        is_clear = len(gains) > 1 and abs(total / len(gains)) > mean_margin(gains)
    return "within noise" if not is_clear else "better" if total > 0 else "worse"


def mean_margin(values: Sequence[float]) -> float:
    """Half the 95 % confidence interval of the mean of at least two values."""
    freedom = len(values) - 1
    quantile = _T[freedom - 1] if freedom <= len(_T) else Z + 2.4 / freedom + 3.2 / freedom**2
    return quantile * statistics.stdev(values) / math.sqrt(len(values))


def share_interval(share: float, rows: int) -> tuple[float, float]:
    """Wilson's 95 % confidence interval of a share of rows."""
    weight = Z**2 / rows
    middle, margin = share + weight / 2, Z * math.sqrt((share * (1 - share) + weight / 4) / rows)
    return max(0.0, (middle - margin) / (1 + weight)), min(1.0, (middle + margin) / (1 + weight))

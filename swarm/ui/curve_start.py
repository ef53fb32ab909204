"""Chooses where a loss curve begins, so that the steep fall from random weights does not flatten the rest."""

import math
from collections.abc import Sequence

EARLY_SHARE = 0.1
FEWEST_POINTS = 3


def curve_start(points: Sequence[tuple[float, float]]) -> int:
    """The index of the first (position, loss) to draw. Points in the first tenth are left out for as long as they
    would leave the later ones less than half of the chart's height."""
    if not points:
        return 0
    early_end = points[0][0] + EARLY_SHARE * (points[-1][0] - points[0][0])
    later = [loss for position, loss in points if position >= early_end and math.isfinite(loss)]
    if len(later) < FEWEST_POINTS:
        return 0
    ceiling = max(later) + (max(later) - min(later))
    return next(index for index, (_, loss) in enumerate(points) if loss <= ceiling)

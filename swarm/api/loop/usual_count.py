"""How often a loop usually does something between two optimizer steps."""

from collections import Counter

FEWEST_STEPS = 3


class UsualCount:
    """The most frequent count, since a GradScaler skips some steps and an epoch can end with a shorter one."""

    def __init__(self) -> None:
        self._counts = Counter[int]()

    def add(self, count: int) -> None:
        self._counts[count] += 1

    @property
    def value(self) -> int | None:
        """None during the first steps."""
        return self._counts.most_common(1)[0][0] if self._counts.total() >= FEWEST_STEPS else None

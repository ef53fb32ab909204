"""How much a peer keeps in memory of rounds that are over."""

from dataclasses import replace

import pytest

from swarm.host.hardware.retention import (
    FULL_RETENTION,
    LEAST_RETENTIONS,
    MAX_OWN_CONTRIBUTIONS,
    Retention,
    additions,
)


@pytest.mark.parametrize("least", LEAST_RETENTIONS)
@pytest.mark.parametrize(("largest_share", "num_fragments"), [(1.0, 1), (0.07, 28)])
def test_no_addition_takes_anything_away(least, largest_share, num_fragments) -> None:
    keep = least
    for changes, _ in additions(least, largest_share=largest_share, num_fragments=num_fragments):
        assert all(value >= getattr(keep, name) for name, value in changes.items())
        keep = replace(keep, **changes)
    assert keep.replays == 0
    assert keep.in_files or keep == FULL_RETENTION


def test_of_small_fragments_more_contributions_are_kept() -> None:
    keep = Retention(own_contribution_values=1000, min_own_contributions=2)
    assert [keep.max_own_contributions(numel) for numel in (1, 100, 400, 10_000)] == [MAX_OWN_CONTRIBUTIONS, 10, 2, 2]

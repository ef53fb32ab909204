"""How much a peer keeps in memory of rounds that are over, from level to level."""

from __future__ import annotations

from swarm.host.hardware.retention import (
    FULL_RETENTION,
    MAX_OWN_CONTRIBUTIONS,
    MINIMAL_RETENTION,
    RETENTION_LEVELS,
    Retention,
)


def test_each_level_retains_less() -> None:
    levels = [level for level in RETENTION_LEVELS if not level.in_files]
    for more, less in zip(levels, levels[1:], strict=False):
        assert more.keeps_previous >= less.keeps_previous
        assert more.results_bytes > less.results_bytes
        assert more.max_own_contributions(10**8) >= less.max_own_contributions(10**8)
        assert more.max_rounds > less.max_rounds
    assert FULL_RETENTION.keeps_previous and not MINIMAL_RETENTION.keeps_previous and MINIMAL_RETENTION.max_rounds == 1


def test_of_small_fragments_more_contributions_are_kept() -> None:
    keep = Retention(own_contribution_values=1000, min_own_contributions=2)
    assert [keep.max_own_contributions(numel) for numel in (1, 100, 400, 10_000)] == [MAX_OWN_CONTRIBUTIONS, 10, 2, 2]

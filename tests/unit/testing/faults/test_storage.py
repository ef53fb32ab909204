"""Flipped bits, kills and cut deliveries never give an export that was not committed, or an outdated one."""

from collections import Counter

import pytest

from simulators.faults.storage import play_storage
from swarm.averaging.averager import Averager
from swarm.averaging.state import state_source
from swarm.checkpoint.autosave import Autosave

pytestmark = pytest.mark.slow


@pytest.mark.nightly
def test_drawn_schedules_hold():
    counts = Counter()
    assert [play_storage(seed, counts) for seed in range(10)] == [""] * 10
    assert counts["returns to a checkpoint"] and counts["cut deliveries"] and counts["deliveries"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("owner", "name", "replacement", "problem", "first_seed"),
    [
        (state_source, "checksum", lambda values: 0, "damaged weights with a valid digest", 12),
        (Averager, "lacks_intact_copy", lambda self: False, "commits nothing", 1),
        (Autosave, "write", lambda *given, **more: None, "older than", 0),
    ],
)
def test_a_schedule_finds_a_missing_safeguard(monkeypatch, owner, name, replacement, problem, first_seed):
    """The search begins with a seed that has shown the problem, since each schedule takes seconds."""
    monkeypatch.setattr(owner, name, replacement)
    assert any(problem in play_storage(seed, Counter()) for seed in range(first_seed, first_seed + 30))

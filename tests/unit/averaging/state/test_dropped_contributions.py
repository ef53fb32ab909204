"""A ledger keeps the values of a few failed contributions, and the tokens of many (I2)."""

from dataclasses import replace
from functools import partial

import pytest
import torch

from swarm.averaging.state.drift import Drift
from swarm.averaging.state.global_state import initial_state
from swarm.averaging.state.ledger import MIN_OPEN_CONTRIBUTIONS, Ledger
from swarm.host.hardware.retention import MINIMAL_RETENTION
from tests.unit.averaging.state.test_ledger import LAYOUT, draw, learn


@pytest.mark.parametrize("committed", [0, 2 * MIN_OPEN_CONTRIBUTIONS])
@pytest.mark.parametrize("way", ["commit", "download", "download after own commits", "commit after a pause"])
def test_rounds_that_fail_for_hours_take_little_memory_and_count_nothing_twice(way: str, committed: int) -> None:
    """One of them was committed after all, and its values may have been dropped since."""
    start, steps = initial_state(0, draw(0), 1), 3 * MIN_OPEN_CONTRIBUTIONS
    parameters = {name: torch.nn.Parameter(values.clone()) for name, values in LAYOUT.views(start.weights)}
    ledger = Ledger(start, Drift(LAYOUT, parameters), replace(MINIMAL_RETENTION, own_contribution_values=0))
    for number in range(steps):
        learn(parameters, draw(1))
        ledger.trained(10)
        contribution = ledger.contribute(str(number), 1)
        ledger.mark_sent(str(number), partial(torch.clone, contribution.values))
    newest = range(2 * MIN_OPEN_CONTRIBUTIONS, 3 * MIN_OPEN_CONTRIBUTIONS)
    assert sorted(ledger._contributions) == sorted(map(str, newest)) and len(ledger.outstanding()) == steps
    if way == "commit after a pause":
        work, ledger = ledger.unfinished(), Ledger(start, Drift(LAYOUT, parameters))
        learn(parameters, -steps * draw(1))
        ledger.resume(work)
    if way == "download after own commits":
        ledger.apply(replace(start, version=1), str(newest[-1]), included=True)
        ledger.apply(replace(start, version=2), "other", included=False)
    if way.startswith("commit"):
        ledger.apply(replace(start, version=1), str(committed), included=True)
    else:
        ledger.adopt(replace(start, version=3), absorbed=[str(committed)], lost=list(ledger.recent()))
    ledger.write_pending_updates()
    left = steps - committed - 1
    assert ledger.pending_tokens == 10 * left
    assert torch.allclose(LAYOUT.flatten(parameters) - start.weights, left * draw(1), atol=1e-4)

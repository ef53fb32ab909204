"""Steps with and without rounds: how a peer tells of them, and what the benchmark makes of it."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from benches.systems import timed_peer
from benches.systems.system import Setup
from benches.systems.timed_peer import SLEEPS, Steps
from experiments.links import overlap

from swarm.data.base.batch import Batch
from swarm.errors import ConfigError
from swarm.peer.local_swarm import ALL_FILES
from swarm.train.step.training_step import StepResult


def told(*steps: tuple[float, int, int]) -> list[dict[str, Any]]:
    return [
        {"seconds": seconds, "rounds": rounds, "turns": turns, "turning": 0.05 * turns}
        for seconds, rounds, turns in steps
    ]


def test_a_step_belongs_to_the_rounds_that_were_under_way_when_it_began() -> None:
    now, events = [0.0], []
    steps = Steps(clock=lambda: now[0], tell=events.append)
    ledgers: Any = ["fragment 0", "fragment 1"]

    def step(seconds: float) -> None:
        now[0] += seconds
        steps.stepped(1.0, 10)

    step(0)  # the first: since when, nobody knows
    assert not events
    steps.contributed(ledgers[0])
    with steps.turn():
        now[0] += 0.25
    step(0.75)
    step(1)
    steps.contributed(ledgers[1])
    steps.applied(ledgers[0])
    for _ in range(2):
        with steps.turn():
            now[0] += 0.125
    step(0.75)
    step(0.5)
    assert [(event["seconds"], event["rounds"], event["turns"], event["turning"]) for event in events] == [
        (1.0, 0, 1, 0.25),
        (1.0, 1, 0, 0),
        (1.0, 1, 2, 0.25),
        (0.5, 1, 0, 0),
    ]
    assert {event["event"] for event in events} == {"step"}


def test_a_result_that_nobody_waited_for_is_a_turn_and_no_round() -> None:
    events: list[dict[str, Any]] = []
    steps = Steps(clock=lambda: 0.0, tell=events.append)
    other: Any = "another's round"
    steps.stepped(1.0, 10)
    steps.applied(other)
    with steps.turn():
        pass
    steps.stepped(1.0, 10)
    steps.stepped(1.0, 10)
    assert [(event["rounds"], event["turns"]) for event in events] == [(0, 1), (0, 0)]


def test_figures_compare_medians_and_count_turns_apart() -> None:
    steps = told(*[(0.10, 0, 0)] * 40, *[(0.11, 1, 0)] * 20, *[(0.30, 1, 1)] * 2, *[(0.20, 0, 1)] * 2, (9.0, 0, 0))
    found = overlap.figures(steps)
    assert found["step_ms"] == pytest.approx(100) and found["with_round_ms"] == pytest.approx(110)
    assert found["slower_percent"] == pytest.approx(10)
    assert found["share_with_round"] == pytest.approx(20 / 61)
    assert found["turns_percent"] == pytest.approx(100 * (1.0 - 0.4) / (4 + 2.2 + 1.0 + 9))
    assert found["standing_percent"] == pytest.approx(100 * 4 * 0.05 / (4 + 2.2 + 1.0 + 9))
    assert found["steps"] == len(steps)


@pytest.mark.parametrize("steps", [told(), told(*[(0.1, 0, 0)] * 50), told(*[(0.1, 1, 0)] * 50, *[(0.1, 0, 0)] * 5)])
def test_too_few_steps_of_a_kind_are_an_error_that_says_what_to_do(steps: list[dict[str, Any]]) -> None:
    with pytest.raises(ConfigError, match="too few") as caught:
        overlap.figures(steps)
    assert "--seconds" in caught.value.do


def test_the_peer_is_the_product_with_a_clock(tmp_path: Path) -> None:
    file = tmp_path / "run.yaml"
    file.write_text("{name: any, model: {config: {model_type: gptj}}, data: {stdlib: true}}")
    argv = overlap.Timed().command(Setup(file, 2, None, tmp_path, 0), 1, ["10.0.0.1", "10.0.0.2"], ["/a/way/in"])
    assert argv[1] == str(overlap.PEER) and overlap.PEER.exists()
    assert argv[2:4] == ["--ui", "json"] and argv[-4:] == ["--initial-peers", "/a/way/in", *ALL_FILES]
    with_cores = overlap.Timed(own_cores=True)
    first, second = (with_cores.command(Setup(file, 2, None, tmp_path, 0), number, ["a", "b"], []) for number in (0, 1))
    assert second[2] == SLEEPS and SLEEPS not in first


def test_paced_step_computes_one_sequence_and_sleeps_for_the_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    """Eight sequences at a tenth of a second each."""
    now, seen = [0.0], []

    def gradients(inner: Any, batch: Batch, update: Any) -> StepResult:
        seen.append(batch.tokens)
        now[0] += 0.1 * len(batch.tokens)
        return StepResult(1.5)

    monkeypatch.setattr(timed_peer.TrainingStep, "run", gradients)
    monkeypatch.setattr(timed_peer.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(timed_peer.time, "sleep", lambda seconds: now.append(seconds))
    timed_peer.sleep_most_of_it()
    tokens = torch.arange(8 * 16).reshape(8, 16)
    inner: Any = SimpleNamespace(turns=None, fragments={})
    assert timed_peer.TrainingStep.run(inner, Batch(tokens), list).loss == 1.5
    assert len(seen) == 1 and torch.equal(seen[0], tokens[:1]) and now[1:] == [pytest.approx(0.7)]


def test_the_table_has_a_row_for_each_topology() -> None:
    row = overlap.tables.spreads([overlap.figures(told(*[(0.1, 0, 0)] * 30, *[(0.1, 1, 0)] * 30))])
    text = overlap.table({"seconds": 60.0, "own_cores": False, "rows": [{"topology": "home-100", "peers": 2, **row}]})
    assert "| home-100 | 2 | 100.0 | 100.0 | 0.0 | 0.50 | 0.0 | 0.0 |" in text and "60 s" in text

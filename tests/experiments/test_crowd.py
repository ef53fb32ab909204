"""scripts/bench.py crowd: a round of more holders than places, in simulation."""

from __future__ import annotations

import bench
import pytest
from experiments.links import crowd

from swarm.averaging.state import policy
from swarm.errors import ConfigError


@pytest.fixture(autouse=True)
def few_places(monkeypatch: pytest.MonkeyPatch) -> None:
    """A crowd of twenty, then."""
    monkeypatch.setattr(policy, "MAX_MEMBERS", 6)


def test_all_peers_contribute_and_agree() -> None:
    figures = crowd.Crowd(20, dying=0.0, seed=0).play()
    assert figures["contributors"] >= 18 and figures["truths"] == 1
    assert figures["behind"] == figures["lost_tokens"] == 0
    assert figures["sent_most"] >= figures["sent_mean"] > 0 and figures["round_s"] > 0


@pytest.mark.parametrize("format", [1, 2])
def test_members_that_do_not_know_the_opener_take_part(format: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crowd, "KNOWN", 12)
    figures = crowd.Crowd(20, dying=0.0, seed=0, format=format).play()
    assert figures["contributors"] >= 10 and figures["truths"] == 1
    assert figures["behind"] == figures["lost_tokens"] == 0


@pytest.mark.parametrize("seed", range(3))
def test_deaths_cost_survivors_no_tokens(seed: int) -> None:
    figures = crowd.Crowd(20, dying=0.2, seed=seed).play()
    assert figures["truths"] == 1 and figures["behind"] == figures["lost_tokens"] == 0
    assert figures["contributors"] > 5


@pytest.mark.slow
def test_the_largest_crowd_gets_a_commit_while_some_die(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()  # all 64 places
    figures = crowd.Crowd(448, dying=0.05, seed=0).play()
    assert figures["contributors"] > 250 and figures["truths"] == 1
    assert figures["behind"] == figures["lost_tokens"] == 0


def test_table_has_a_row_for_each_size_and_death_rate() -> None:
    options = bench.make_parser().parse_args(["crowd", "--peers", "9", "12", "--dying", "0", "10"])
    result = crowd.measure(options)
    assert [(row["peers"], row["dying_percent"]) for row in result["rows"]] == [(9, 0), (9, 10), (12, 0), (12, 10)]
    assert crowd.table(result).count("\n| ") == 5


@pytest.mark.parametrize("nonsense", [["--peers", "1"], ["--seeds", "0"], ["--dying", "50"]])
def test_invalid_options_are_refused_before_the_simulation(nonsense: list[str]) -> None:
    with pytest.raises(ConfigError, match="at least 2"):
        crowd.measure(bench.make_parser().parse_args(["crowd", *nonsense]))

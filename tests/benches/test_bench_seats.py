"""scripts/bench.py seats: a swarm with far more peers than seats, in simulation."""

import bench
import pytest
from benches.scale import seats

from swarm.errors import ConfigError


@pytest.mark.nightly
def test_a_small_version_has_one_history_and_loses_nothing() -> None:
    result = seats.measure(bench.make_parser().parse_args(["seats", "--quick"]))
    [row] = result["rows"]
    assert (row["histories"], row["lost_tokens"], row["misled"]) == (1, 0, 0) and row["rounds"] >= 8
    assert row["duties"]["waiting"]["cpu_share"] < row["duties"]["training"]["cpu_share"]
    assert "waiting" in seats.table(result)


@pytest.mark.parametrize("nonsense", [["--peers", "50"], ["--rounds", "0"], ["--lying", "50"], ["--uplink", "0"]])
def test_invalid_options_are_refused_before_the_simulation(nonsense: list[str]) -> None:
    with pytest.raises(ConfigError, match="at least twice"):
        seats.measure(bench.make_parser().parse_args(["seats", *nonsense]))

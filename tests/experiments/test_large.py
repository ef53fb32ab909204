"""`scripts/bench.py large`: the model that it makes, whose rounds it counts, and where it finds what a peer planned."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
from benches import table as tables
from benches.labpeer import Peer
from benches.systems import SYSTEMS, Setup
from experiments.links import large
from experiments.links import round as rounds
from wanlab.topology import load

from swarm.config import load_run

ROOT = Path(__file__).parents[2]
BENCH = ROOT / "peers" / "runs" / "bench.yaml"


class Running:
    pid = os.getpid()


def life(lines: list[tuple[float, dict[str, Any]]]) -> Peer:
    return Peer(0, "a", Running(), Path("none"), 0.0, lines)  # type: ignore[arg-type]


def applied(at: float, fragment: int, version: int) -> tuple[float, dict[str, Any]]:
    return at, {"event": "round", "fragment": fragment, "version": version, "seconds": 0.5, "contributors": 2}


def test_quick_model_is_a_reshaped_bench_model() -> None:
    run = rounds.shaped(load_run(BENCH), large.QUICK_SHAPE, 2, max_round_s=7.0)
    assert run.fragments == 2 and run.averaging.max_round_s == 7 and 100_000 < large.parameters_of(run) < 500_000


def test_rounds_of_each_fragment_are_counted_apart() -> None:
    one = life([applied(1.0, 0, 1), applied(2.0, 1, 1), applied(3.0, 1, 2)])
    assert [len(rounds.whole_rounds([one, one], 2, fragment=fragment)) for fragment in range(3)] == [1, 2, 0]


def test_each_round_has_legs_of_its_own() -> None:
    home = load("home-100")
    one, eight = (rounds.bound(home, ["a", "b"], 10**6, rounds=count) for count in (1, 8))
    assert eight - one == pytest.approx(7 * rounds.LEGS * home.latency_s("a", "b"))


def test_planned_memory_is_compared_with_the_peak() -> None:
    told = "they fit\nweights  1 GB\nmain memory   2.5 GB  of 3 GB"
    found = large.memory(life([(0.0, {"event": "check", "name": "memory", "text": told})]))
    assert found["plan"] == 2_500_000_000 and found["peak"] > 50_000_000


def test_peers_are_told_how_much_they_may_take(tmp_path: Path) -> None:
    setup = Setup(BENCH, 2, None, tmp_path, 0, ("--max-memory", "9GB"))
    argv = SYSTEMS["swarm"].command(setup, 1, ["10.0.0.1", "10.0.0.2"], ["/a/way/in"])
    assert argv[-2:] == ["--max-memory", "9GB"] and "/a/way/in" in argv


def test_the_table_has_time_and_memory() -> None:
    row = {
        "topology": "t",
        "peers": 2,
        "encoded_bytes": 154e6,
        "bound_s": 13.6,
        "foretold_s": 40.3,
        "seconds": tables.spread([84.2]),
        "memory": [{"plan": 8_800_000_000, "peak": 7_100_000_000, "table": ""}],
    }
    text = large.table({"parameters": 303_000_000, "fragments": 8, "rounds": 1, "rows": [row]})
    assert "| t | 2 | 154 | 13.6 | 40.3 | 84.2 | 8.8 GB | 7.1 GB |" in text and "303 M parameters" in text

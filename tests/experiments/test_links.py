"""The arithmetic and the tables of the experiments over emulated links. No peer is started."""

from __future__ import annotations

import argparse
import dataclasses
import json
from pathlib import Path
from typing import Any

import bench
import pytest
from benches import labpeer, options
from benches import table as tables
from experiments.links import churn, join, traffic, wan
from experiments.links import round as rounds
from wanlab.topology import load

from swarm.config import load_run
from swarm.forecast.topology import read_topology
from tests.benches.test_benches import life, progress
from tests.swarm.support import write_run


def a_round(
    at: float, version: int, seconds: float, *, fragment: int = 0, contributors: int = 2, digest: str = "d"
) -> tuple[float, dict[str, Any]]:
    return at, {
        "event": "round",
        "fragment": fragment,
        "version": version,
        "seconds": seconds,
        "contributors": contributors,
        "digest": digest,
    }


# ---- wan, traffic ----


def test_a_machine_without_labs_ends_with_code_2(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: Any) -> None:
    monkeypatch.setattr("wanlab.requirements.missing", lambda: ["root"])
    assert bench.main(["wan", "--quick", "--out", str(tmp_path / "out.json")]) == 2
    assert "it lacks: root" in capsys.readouterr().err


def test_a_rival_that_is_not_installed_ends_with_code_2(monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    assert bench.main(["wan", "--system", "torchft"]) == 2
    assert "[bench]" in capsys.readouterr().err


class Alone:
    """Stands in for the whole lab: what each system and the peers alone reach, in tokens a second."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, rates: dict[str, list[float | str]]) -> None:
        self.order: list[str] = []
        self.rates = rates
        monkeypatch.setattr(wan.Wan, "alone", lambda bench: self.next("alone"))
        monkeypatch.setattr(wan.Wan, "window", lambda bench, system: {"tokens_per_s": self.next(system.name)})

    def next(self, name: str) -> float:
        self.order.append(name)
        rate = self.rates[name].pop(0)
        if isinstance(rate, str):
            raise labpeer.DidNotFinish(rate)
        return rate

    def rows(self, names: list[str], repeats: int, folder: Path) -> list[dict[str, Any]]:
        asked = argparse.Namespace(repeats=repeats, tokens=None)
        bench = wan.Wan(None, None, folder, num_peers=4, options=asked)  # type: ignore[arg-type]
        return bench.rows([options.SYSTEMS[name] for name in names])


def test_efficiency_is_over_what_the_peers_did_alone_before_and_after(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The machine gets slower while it is measured: half of that is in each neighbour."""
    lab = Alone(monkeypatch, {"alone": [100.0, 80.0, 60.0], "swarm": [81.0, 63.0], "hivemind": [45.0, 35.0]})
    ours, theirs = lab.rows(["swarm", "hivemind"], 2, tmp_path)
    assert lab.order == ["alone", "swarm", "hivemind", "alone", "swarm", "hivemind", "alone"]
    assert ours["efficiency"]["values"] == pytest.approx([0.9, 0.9])
    assert theirs["efficiency"]["values"] == pytest.approx([0.5, 0.5])
    assert not ours["failures"] and not theirs["failures"]


def test_failed_system_is_reported_and_does_not_stop_the_others(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    lab = Alone(monkeypatch, {"alone": [100.0, 100.0, 100.0], "swarm": [90.0, 90.0], "torchft": ["it died", 30.0]})
    theirs, ours = lab.rows(["torchft", "swarm"], 2, tmp_path)
    assert ours["efficiency"]["values"] == pytest.approx([0.9, 0.9])
    assert theirs["efficiency"]["values"] == pytest.approx([0.3])
    [failure] = theirs["failures"]
    assert failure == "did not finish: it died"


def test_wan_table_shows_the_reason_for_missing_figures() -> None:
    figures = {
        "seconds": 90.0,
        "efficiency": 0.9,
        "tokens_per_s": 9000.0,
        "alone_tokens_per_s": 10000.0,
        "loss": 2.0,
        "up_bytes_per_s": 5e5,
        "cpu_cores": 1.9,
        "emulator_cores": 0.02,
        "overrun_packets": 0,
    }
    rows = [
        {"topology": "t", "peers": 2, "system": "swarm", "failures": [], **tables.spreads([figures]), "loss": 2.0},
        {"topology": "t", "peers": 2, "system": "torchft", "failures": ["did not finish: x"], "loss_failure": "no"},
    ]
    text = wan.table({"rows": rows, "tokens": 1000, "seconds": 40.0, "systems": {"swarm": "as shipped"}})
    assert "| t | 2 | swarm | 0.900 | 9,000 | 10,000 | 500 | 1.90 | 0.020 | 2.0000 |" in text
    assert "| t | 2 | torchft | did not finish: x | " in text
    assert "the window was made 90 s long" in text


def test_ddp_sends_a_ring_of_gradients_each_step(tmp_path: Path) -> None:
    run = load_run(write_run(tmp_path))  # 4 sequences of 32 tokens
    assert traffic.ddp_bytes_per_token(run, 1_000_000, 4) == pytest.approx(2 * 2 * 1e6 * 0.75 / (4 * 4 * 32))


def test_the_traffic_table_compares_with_the_calculation() -> None:
    figures = {"loss": 2.02, "bytes_per_token": 10.0, "less_than_ddp": 78.0, "gap_percent": 1.0}
    place = {
        "topology": "t",
        "peers": 4,
        "ddp_bytes_per_token": 780.0,
        "control_bytes_per_s": 2500.0,
        "reference_loss": tables.spread([2.0]),
        "rows": [{"system": "swarm", "failures": [], **tables.spreads([figures])}],
    }
    text = traffic.table({"tokens": 1000, "places": [place], "systems": {}})
    assert "| t | 4 | swarm | 10.0 | 78.0 | 2.0200 | +1.00 |" in text and "2.5 kB/s a peer" in text


# ---- round ----


def test_the_bound_is_the_slowest_line_and_the_longest_path() -> None:
    assert rounds.bound(load("home-100"), ["a", "b"], 1_000_000) == pytest.approx(0.08 + 4 * 0.04)
    assert rounds.bound(load("home-asym"), ["a", "b", "c", "d"], 1_000_000) == pytest.approx(0.6 + 4 * 0.04)
    far = rounds.bound(load("gpt-jt"), ["virginia", "london", "tokyo"], 30_000_000)
    assert far == pytest.approx(2 * 8 * 1e7 / 366e6 + 4 * 0.105)  # london to tokyo is slower than two at 1 Gbit/s


def test_a_round_lasts_until_the_last_peer_has_applied_it() -> None:
    opener = life([a_round(10.0, 1, 0.5), a_round(20.0, 2, 0.5), a_round(30.0, 3, 0.5)])
    other = life([a_round(10.1, 1, 0.2), a_round(20.2, 2, 0.1, contributors=1)], number=1)
    assert rounds.whole_rounds([opener, other], 2) == [(pytest.approx(0.6), 0.5)]


def test_prediction_uses_the_labs_own_connections() -> None:
    run = rounds.sized(load_run(Path(__file__).parents[2] / "peers" / "runs" / "bench.yaml"), "10M", 4)
    home, far = load("home-100"), load("gpt-jt")
    assert rounds.lines_of(home, home.names) == dataclasses.replace(read_topology("home-100"), name="")
    eight = read_topology("gpt-jt")
    assert rounds.lines_of(far, far.names[:3]).lines == eight.lines[:3] and len(eight.pairs) == 28
    alone, shared = (rounds.foretold(home, home.names[:2], run, cores=cores) for cores in (1.0, 0.5))
    assert rounds.bound(home, home.names[:2], rounds.encoded_bytes(run)) < alone < shared
    assert alone == pytest.approx(1.64, rel=0.15)


def test_round_table_shows_measured_over_predicted_time() -> None:
    row = {"topology": "home-100", "size": "10M", "bits": 4, "encoded_bytes": 5e6, "bound_s": 0.6, "foretold_s": 1.7}
    good = {"seconds": tables.spread([1.6]), "over_bound": tables.spread([2.7]), "over_foretold": tables.spread([0.94])}
    text = rounds.table({"rounds": 1, "rows": [{**row, **good, "peers": 2}, {**row, "peers": 4, "failure": "it died"}]})
    assert "| one round, s | times the bound | times foretold |" in text
    assert "| home-100 | 10M | 4 | 2 | 5.00 | 0.60 | 1.70 | 1.60 | 2.70 | 0.94 |" in text
    assert "| home-100 | 10M | 4 | 4 | 5.00 | 0.60 | 1.70 | it died |  |  |" in text


@pytest.mark.parametrize(("size", "about"), [("1M", 1.07e6), ("10M", 9.9e6)])
def test_sizes_are_about_what_they_say(size: str, about: float) -> None:
    run = rounds.sized(load_run(Path(__file__).parents[2] / "peers" / "runs" / "bench.yaml"), size, 4)
    assert traffic.parameters_of(run) == pytest.approx(about, rel=0.02)
    assert 0.43 * about < rounds.encoded_bytes(run) < 0.5 * about
    assert run.fragments == 1


# ---- join ----


def test_the_parts_of_joining_add_up() -> None:
    checks = [("device", 3.0), ("network", 4.0), ("reachable", 4.5), ("memory", 4.6), ("state", 7.0), ("training", 9.0)]
    lines = [(at, {"event": "check", "name": name, "seconds": 1.5}) for name, at in checks]
    lines += [a_round(9.5, 7, 0.1, contributors=3), progress(10.0, 0), progress(11.0, 100)]
    lines += [a_round(12.0, 8, 0.1, contributors=2), a_round(13.0, 9, 0.1, contributors=3)]
    took = join.parts(life(lines), 3)
    assert took == {
        "import": 3.0,
        "network": 1.5,
        "state": 2.5,
        "text": 2.0,
        "trains": 2.0,
        "counts": 2.0,
        "total": 13.0,
        "download": 1.5,
    }
    assert join.counted_at(life(lines[:-1]), 3) is None


# ---- churn ----


def test_accounting_covers_a_killed_peer() -> None:
    """It trained 1000 a second: 5000 until its last word and 500 more unseen; 2000 of them before its last round."""
    killed = life([*(progress(at, 1000 * at) for at in range(6)), a_round(2.5, 1, 0.5)], ended=5.5)
    alive = life([progress(0.0, 0), progress(9.0, 9000, 10_900), a_round(2.3, 1, 0.2)], number=1)
    books = churn.books([killed, alive])
    assert books["trained_tokens"] == 14_500 and books["unseen_tokens"] == 500
    assert books["held_tokens"] == 3_500
    assert books["committed_tokens"] == 10_900
    assert books["lost_tokens"] == pytest.approx(100) and books["counted_twice_tokens"] == 0
    assert books["participation"] == pytest.approx(10_900 / 14_500)


def test_accounting_finds_tokens_counted_twice() -> None:
    books = churn.books([life([progress(0.0, 0), progress(9.0, 9000, 9_500)])])
    assert books["counted_twice_tokens"] == 500 and books["lost_tokens"] == 0


def test_the_churn_table_says_when_digests_disagree() -> None:
    figures = {
        "num_faults": 5,
        "kept": 0.8,
        "participation": 0.95,
        "lost_tokens": 0.0,
        "counted_twice_tokens": 0.0,
        "longest_stall_s": 4.0,
        "calm_longest_stall_s": 1.0,
        "num_ended_by_themselves": 1,
        "equal_weights": 3,
        "heads_agree": 0,
    }
    row = {
        "topology": "t",
        "peers": 4,
        "system": "swarm",
        "failures": [],
        **tables.spreads([figures]),
        "details": [{"faults": [], "ended_by_themselves": ["peer 1: code 1; oh"]}],
    }
    text = churn.table({"seconds": 60.0, "faults_per_hour": 60.0, "systems": {}, "rows": [row]})
    assert "| t | 4 | swarm | 5 | 0.80 | 0.950 | 0 | 0 | 4.0 | 1.0 | 1 | 3 of 4, digests DISAGREE |" in text
    assert "peer 1: code 1; oh" in text
    json.dumps(row)

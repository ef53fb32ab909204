"""What the benchmarks share: rates, options, schedules of faults and tables. No peer is started."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import bench
import pytest
from benches import faults, labpeer, labrun, options, usage
from benches import table as tables
from experiments.links import churn

from swarm.config import load_run
from swarm.errors import ConfigError
from tests.swarm.support import write_run


class Gone:
    """A process that has ended."""

    returncode = -9

    def poll(self) -> int:
        return self.returncode


def life(lines: list[tuple[float, dict[str, Any]]], *, number: int = 0, ended: float | None = None) -> labpeer.Peer:
    return labpeer.Peer(number, "abcd"[number], Gone(), Path("none"), 0.0, lines, ended=ended)  # type: ignore[arg-type]


def progress(at: float, tokens: int, swarm_tokens: int = 0) -> tuple[float, dict[str, Any]]:
    return at, {"event": "progress", "tokens": tokens, "swarm_tokens": swarm_tokens}


# ---- table ----


def test_a_rate_goes_from_the_first_commit_in_the_window_to_the_last() -> None:
    said = [(t / 10, 1000.0 * (t // 20)) for t in range(200)]  # a lump of 1000 every 2 s, told ten times a second
    rate = tables.rate(tables.rises([said]), began=3.0, ended=11.0)
    assert rate == tables.Rate(500.0, 4)
    assert tables.rate(tables.rises([said]), began=3.0, ended=4.5) == tables.Rate(0.0, 1)


def test_speed_excludes_catching_up_after_a_stall():
    commits = [(0.0, 0.0), (25.0, 2000.0), (26.0, 26_000.0), (28.0, 28_000.0), (30.0, 30_000.0)]
    assert 700 < tables.slope(commits, began=3.0, ended=31.0) <= 1000
    assert tables.slope(commits, began=27.0, ended=31.0) == pytest.approx(1000)


def test_token_counts_follow_the_most_advanced_peer() -> None:
    assert tables.rises([[(1.0, 10.0), (3.0, 30.0)], [(2.0, 20.0), (4.0, 25.0)]]) == [(1, 10), (2, 20), (3, 30)]


def test_tokens_at_interpolates_between_reports() -> None:
    said = [(1.0, 100.0), (3.0, 300.0)]
    assert [tables.tokens_at(said, at) for at in (0.5, 1.0, 2.0, 3.0, 9.0)] == [0, 0, 200, 300, 300]


def test_the_longest_gap_counts_the_edges() -> None:
    assert tables.longest_gap([1, 5, 6, 50], began=0, ended=11) == 5
    assert tables.longest_gap([], began=0, ended=11) == 11


def test_spreads_skip_non_numeric_and_incomplete_fields() -> None:
    found = tables.spreads([{"a": 1, "b": "x", "c": 2.0}, {"a": 3, "b": "y"}, {"a": 2, "b": "z", "c": 1.0}])
    assert found == {"a": {"median": 2, "min": 1, "max": 3, "values": [1, 3, 2]}}
    assert tables.spreads([]) == {}


def test_a_figure_of_one_repeat_has_no_range() -> None:
    assert tables.shown(tables.spread([0.8754])) == "0.88"
    assert tables.shown(tables.spread([1000.0, 3000.0, 2500.0]), digits=0) == "2,500 (1,000-3,000)"
    assert tables.shown(None) == ""


def test_markdown_keeps_its_columns() -> None:
    assert tables.markdown(["a", "b"], [["1|2", 3]]).splitlines() == ["| a | b |", "| --- | --- |", "| 1/2 | 3 |"]


# ---- options ----


def test_set_finds_the_section_of_each_key(tmp_path: Path) -> None:
    run = load_run(write_run(tmp_path))
    found = options.changed(run, options.settings(["bits=8", "sequence_length=16"]), seed=5)
    assert (found.averaging.bits, found.train.sequence_length, found.seed) == (8, 16, 5)
    assert options.endless(found).train.total_tokens == options.ENDLESS_TOKENS
    assert load_run(options.write(found, tmp_path / "new" / "run.yaml")) == found


@pytest.mark.parametrize("pair", ["bitz=8", "bits", "bits="])
def test_set_names_what_it_does_not_know(pair: str) -> None:
    with pytest.raises(ConfigError, match="--set"):
        options.settings([pair])


def test_a_topology_must_have_a_host_for_each_peer() -> None:
    wanted = argparse.Namespace(topology=["home-100"], peers=[2, 5])
    with pytest.raises(ConfigError, match="too small for 5 peers"):
        options.places(wanted)
    wanted.peers = [4]
    assert [(name, numbers) for name, _, numbers in options.places(wanted)] == [("home-100", [4])]


def test_every_benchmark_has_a_help(capsys: Any) -> None:
    for name in bench.MODULES:
        with pytest.raises(SystemExit) as end:
            bench.main([name, "--help"])
        assert end.value.code == 0 and "--quick" in capsys.readouterr().out


# ---- labrun ----


def test_swarm_peer_resumes_without_run_options() -> None:
    first = ["python", "--home", "h", "--new-swarm", "--run", "r.yaml", "--until-tokens", "5"]
    assert labrun.without_run(first) == ["python", "--home", "h", "--until-tokens", "5"]
    later = ["python", "--initial-peers", "/ip4/1", "/ip4/2", "--home", "h"]
    assert labrun.without_run(later) == ["python", "--home", "h"]


def test_peer_output_is_recorded(tmp_path: Path) -> None:
    errors = tmp_path / "errors"
    errors.write_text("one\ntwo\n")
    peer = life([(1.0, {"event": "ready"}), progress(2.0, 10, 5), progress(3.0, 20, 15)])
    peer.errors = errors
    assert peer.is_ready() and not peer.is_running()
    assert (peer.last("progress", "tokens"), peer.last("left", "reason", "no")) == (20, "no")
    assert peer.points("swarm_tokens") == [(2.0, 5), (3.0, 15)]
    assert peer.how_it_ended() == "code -9; one / two"


def test_a_process_in_the_lab_has_a_group_of_its_own_in_our_session() -> None:
    """Its group, so that Ctrl+C does not reach it; our session, or niceness would not count between peers."""

    class Here:
        def command(self, host: str, argv: list[str]) -> list[str]:
            return argv

        def environment(self, host: str) -> dict[str, str]:
            return {"SWARM_HOST": host}

    code = "import os; print(os.getsid(0), os.getpgrp(), os.getpid(), os.environ['SWARM_HOST'])"
    started = labpeer.popen(
        Here(),
        "a",
        [sys.executable, "-c", code],
        stdout=subprocess.PIPE,
        text=True,  # type: ignore[arg-type]
    )
    session, group, pid, host = started.communicate(timeout=60)[0].split()
    assert int(session) == os.getsid(0) and group == pid != str(os.getpid()) and host == "a"


def test_usage_is_what_came_between_two_snapshots() -> None:
    host = {"up_bytes": 100, "down_bytes": 50, "overrun": 0}
    more = {"up_bytes": 1100, "down_bytes": 250, "overrun": 1}
    before = usage.Snapshot(10.0, {"a": host, "b": host}, {"cpu_s": 1.0}, {1: 5.0, 2: 1.0})
    after = usage.Snapshot(20.0, {"a": more, "b": host}, {"cpu_s": 1.5, "late_max_us": 7.0}, {1: 9.0, 3: 2.0})
    used = usage.usage(before, after)
    assert used["up_bytes_per_peer"] == 500 and used["up_bytes_per_s"] == 50 and used["down_bytes_per_s"] == 10
    assert used["cpu_cores"] == pytest.approx(0.6) and used["emulator_cores"] == pytest.approx(0.05)
    assert used["overrun_packets"] == 1 and used["emulator_late_max_us"] == 7.0


# ---- faults ----


def test_a_schedule_is_seeded_and_never_takes_too_many() -> None:
    wanted: dict[str, Any] = {"seconds": 3600, "per_hour": 600, "kinds": faults.KINDS, "num_peers": 4}
    found = faults.schedule(seed=1, **wanted)
    assert found == faults.schedule(seed=1, **wanted) != faults.schedule(seed=2, **wanted)
    assert {fault.kind for fault in found} == set(faults.KINDS)
    assert all(fault.ends_s < 3600 for fault in found)
    for fault in found:
        now = [other for other in found if other.at_s <= fault.at_s < other.ends_s and other.kind != "partition"]
        ill = [number for other in now for number in other.numbers]
        assert len(ill) == len(set(ill)) <= 2
        assert len(fault.numbers) == (2 if fault.kind == "partition" else 1)


def test_a_first_peer_with_a_helper_is_spared() -> None:
    found = faults.schedule(seed=1, seconds=3600, per_hour=600, kinds=churn.KILLED_ONLY, num_peers=3, spare_first=True)
    assert {number for fault in found for number in fault.numbers} == {1, 2}


# ---- bench.py ----


def test_bench_starts_as_a_program() -> None:
    script = Path(__file__).parents[2] / "scripts" / "bench.py"
    done = subprocess.run([sys.executable, str(script), "--help"], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and "churn" in done.stdout


def test_an_experiment_is_imported_only_when_it_is_named() -> None:
    code = (
        "import sys, bench; parser = bench.make_parser(); parser.parse_args(['count']);"
        "print(any(name.startswith('experiments.') for name in sys.modules));"
        "parser.parse_args(['objectives', '--quick']); print('experiments.parts.objectives' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=Path(bench.__file__).parent, capture_output=True, text=True)
    assert done.stdout.split() == ["False", "True"], done.stderr

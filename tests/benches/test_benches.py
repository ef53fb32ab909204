"""What the benchmarks share: options, tables and the events of processes. No peer is started."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import bench
import pytest
from benches import labpeer, options
from benches import table as tables

from swarm.config import load_run
from swarm.errors import ConfigError
from tests.swarm.support import write_run


class Gone:
    """A process that has ended."""

    returncode = -9

    def poll(self) -> int:
        return self.returncode


def life(lines: list[tuple[float, dict[str, Any]]], *, number: int = 0) -> labpeer.Peer:
    return labpeer.Peer(number, "abcd"[number], Gone(), Path("none"), 0.0, lines)  # type: ignore[arg-type]


def progress(at: float, tokens: int, swarm_tokens: int = 0) -> tuple[float, dict[str, Any]]:
    return at, {"event": "progress", "tokens": tokens, "swarm_tokens": swarm_tokens}


# ---- table ----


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
    assert load_run(options.write(found, tmp_path / "new" / "run.yaml")) == found


@pytest.mark.parametrize("pair", ["bitz=8", "bits", "bits="])
def test_set_names_what_it_does_not_know(pair: str) -> None:
    with pytest.raises(ConfigError, match="--set"):
        options.settings([pair])


def test_every_benchmark_has_a_help(capsys: Any) -> None:
    for module in bench.BENCHES:
        with pytest.raises(SystemExit) as end:
            bench.main([module.NAME, "--help"])
        assert end.value.code == 0 and "--quick" in capsys.readouterr().out


# ---- labpeer ----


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


# ---- programs ----


@pytest.mark.nightly
@pytest.mark.parametrize("program", ["bench.py", "faults.py", "stories.py"])
@pytest.mark.usefixtures("warm_python")
def test_a_script_finds_the_simulators_without_a_pythonpath(program: str, tmp_path: Path) -> None:
    scripts = Path(__file__).parents[2] / "scripts"
    code = f"import runpy, sys; sys.path[0] = {str(scripts)!r}; runpy.run_path(sys.argv[1]); import simulators"
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    subprocess.run([sys.executable, "-c", code, scripts / program], cwd=tmp_path, env=environment, check=True)

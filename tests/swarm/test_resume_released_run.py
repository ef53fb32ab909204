"""The same command in the same home folder resumes its run, also one that an earlier release has started."""

import json
import re
import shlex
import subprocess
import sys

import pytest

from swarm import peer
from swarm.cli import export
from tests.compat.conftest import SECOND_RELEASE, checkout
from tests.unit.inference.support import TEXT, adapted


def summary(output):
    """(run id, where the state came from, warnings with their advice) in a peer's JSON events."""
    events = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    [run_id] = [event["run_id"] for event in events if event["event"] == "ready"]
    [state] = [event["text"] for event in events if event.get("name") == "state"]
    return run_id, state, [one["text"] for one in events if one["event"] == "warning" or one.get("name") == "continue"]


@pytest.mark.slow
@pytest.mark.usefixtures("run_peer", "warm_python")
def test_a_released_run_is_resumed_and_a_changed_one_can_go_on_from_its_weights(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    adapted(tmp_path / "model")
    (tmp_path / "letters").mkdir()
    for number in range(10):
        (tmp_path / "letters" / f"{number}.txt").write_text(f"Dear {number}, {TEXT * 500}")
    common = ["--home", str(tmp_path / "home"), "--ui", "json", "--no-validation", "--until-tokens", "100"]
    line = ["--new-swarm", f"--model={tmp_path}/model", f"--data={tmp_path}/letters", "--expected-peers=8", *common]

    def start(arguments=line):
        assert peer.main(arguments) == 0
        return summary(capsys.readouterr().out)

    released = subprocess.run(
        [sys.executable, "-m", "swarm.peer", *line],
        cwd=checkout(SECOND_RELEASE, tmp_path / "release"),  # its run files have no stored inputs
        capture_output=True,
        text=True,
        check=True,
        timeout=200,
    )
    [file] = (tmp_path / "home" / "run-files").iterdir()
    first, written = summary(released.stdout)[0], file.read_text()
    run_id, state, warnings = start()
    assert run_id == first and "checkpoint" in state and not warnings and file.read_text() == written

    file.write_text(written.replace("learning_rate: 0.00005", "learning_rate: 0.0001"))
    run_id, _, warnings = start()
    assert run_id != first and f"that {first} has trained" in warnings[0]
    assert warnings[0].endswith("Changed: train.learning_rate 5e-05 -> 0.0001")

    assert export.main(shlex.split(re.search("swarm export (.*)`", warnings[1])[1])) == 0
    assert f"set model.source to ./{first} in the run file" in warnings[1] and warnings[1].endswith(file.name)
    file.write_text(re.sub("source: .*", f"source: ./{first}", file.read_text()))
    continued, _, warnings = start(["--new-swarm", "--run", str(file), *common])
    assert continued not in (first, run_id) and not warnings

"""The summary's estimate of the time that friends have saved."""

from swarm.events import Activity, Progress
from swarm.home.run_store import RunStore
from swarm.ui.ending import time_saved_lines
from swarm.ui.journal import json_line


def test_only_time_spent_training_the_whole_model_counts(tmp_path):
    def progress(tokens):
        return Progress(tokens, 0, 1.0, 0.0, 2, fragments=[0, 1])

    session = [(0, Activity("training")), (0, progress(0)), (120, progress(1_000)), (9_000, progress(1_000))]
    session += [(9_000, Activity("waiting")), (9_100, progress(1_000))]
    lines = [json_line(event, time=start + at) for start in (0, 9_200) for at, event in session]
    (tmp_path / "events.jsonl").write_text("".join(lines) + '{"time": ')
    [line] = time_saved_lines(RunStore(tmp_path), tokens=5_000, fragments=2)
    assert line.startswith("Friends saved about 6 min of the 10 min")
    assert not time_saved_lines(RunStore(tmp_path), tokens=2_000, fragments=2), "it has trained as much as alone"
    assert not time_saved_lines(RunStore(tmp_path), tokens=5_000, fragments=3), "it was a stage"

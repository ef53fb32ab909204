import math

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from swarm.config import load_run
from swarm.errors import ConfigError
from swarm.events import Left, Progress, Validation
from swarm.home.run_store import RunStore
from swarm.host.presets import run_file
from swarm.ui.trackers import TrackerView, check_trackers, metrics_of, open_tracker

EVENTS = [
    Progress(tokens=5, swarm_tokens=0, loss=math.nan, tokens_per_s=1.0, peers=1),
    Progress(tokens=9, swarm_tokens=20, trained_tokens=30, loss=2.5, tokens_per_s=4.0, peers=2),
    Validation(swarm_tokens=20, loss=3.0, right=1, questions=4),
    Left("done"),
]


def report(name, folder):
    view = TrackerView(
        name, open_tracker(name, load_run(run_file(None)), RunStore(folder), "12D3KooWabcdefgh"), pytest.fail
    )
    for event in EVENTS:
        view.show(event, 0.0)
    view.close()


def test_tensorboard_reads_the_metrics_by_tokens(tmp_path):
    report("tensorboard", tmp_path)
    board = EventAccumulator(str(tmp_path / "tensorboard")).Reload()
    curves = {tag: [(point.step, point.value) for point in board.Scalars(tag)] for tag in board.Tags()["scalars"]}
    assert curves["train/loss"] == [(30, 2.5)] and curves["swarm/peers"] == [(0, 1), (30, 2)]
    assert curves["eval/loss"] == [(20, 3.0)] and curves["eval/accuracy"] == [(20, 0.25)]


@pytest.mark.slow
def test_wandb_records_the_metrics_in_the_folder_of_the_run(tmp_path, monkeypatch):
    import wandb

    monkeypatch.setattr("os.environ", {"WANDB_MODE": "offline", "HOME": str(tmp_path / "user")})
    report("wandb", tmp_path)
    wandb.teardown()
    [record] = tmp_path.glob("wandb/offline-run-*/*.wandb")
    assert all(name in record.read_bytes() for name in (b"train/loss", b"eval/accuracy", b"0.25"))
    assert not [path for path in (tmp_path / "user").rglob("*") if path.is_file()]


def test_wandb_without_a_key_is_refused_before_the_start(tmp_path, monkeypatch):
    monkeypatch.setattr("os.environ", {"NETRC": str(tmp_path / "none")})
    with pytest.raises(ConfigError, match="wandb login"):
        check_trackers(["wandb"])


def test_a_tracker_that_fails_gives_one_warning():
    class Broken:
        def log(self, metrics, tokens):
            raise OSError("disk full")

    warnings = []
    view = TrackerView("tensorboard", Broken(), warnings.append)
    for event in EVENTS:
        view.show(event, 0.0)
    assert warnings == ["no more metrics are written to tensorboard: disk full; training continues"]


def test_plain_text_has_no_accuracy():
    assert metrics_of(Validation(swarm_tokens=7, loss=1.0)) == ({"eval/loss": 1.0}, 7)


def test_a_reward_of_zero_is_reported():
    assert metrics_of(Validation(swarm_tokens=7, loss=1.0, reward=0.0))[0]["eval/reward"] == 0.0

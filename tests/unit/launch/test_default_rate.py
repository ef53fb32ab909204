"""A new run records whether its learning rate is a default, which it may then lower."""

import json

import pytest

from swarm.averaging.state.control import NO_CHANGES
from swarm.config import load_run
from swarm.data.files.local_files import LocalFiles
from swarm.launch.commented_yaml import commented_yaml
from swarm.launch.model_details import previewed_run
from tests.unit.launch.test_present_values import new_run


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("options", "is_default"),
    [
        ("", True),
        ("--full", True),
        ("--lr=1e-4", False),
        ("--set=learning_rate=1e-4", False),
        ("--from-scratch", False),
    ],
)
def test_only_a_rate_that_swarm_has_chosen_for_a_fine_tune_is_a_default(asked, options, is_default):
    assert NO_CHANGES.has_default_rate(new_run("model", "letters", *options.split())) == is_default


def test_a_rate_that_is_edited_in_the_run_file_is_no_default(asked, tmp_path):
    run, file = new_run("model", "letters"), tmp_path / "run.yaml"
    file.write_text(commented_yaml(run, file="run.yaml"))
    assert NO_CHANGES.has_default_rate(load_run(file))
    file.write_text(file.read_text().replace(f" learning_rate: {run.train.learning_rate}", " learning_rate: 0.005"))
    assert not NO_CHANGES.has_default_rate(load_run(file))


@pytest.mark.slow
@pytest.mark.parametrize("train", [{}, {"learning_rate": 1e-3}])
def test_a_run_file_without_a_rate_has_a_default_one(asked, tmp_path, train):
    file = tmp_path / "run.yaml"
    model = {"model": {"source": "./model"}, "fragments": 1}
    file.write_text(json.dumps({"name": "run", **model, "data": {"stdlib": True}, "train": train}))
    run = previewed_run(load_run(file), asked, file, files=LocalFiles(), emit=lambda event: None)
    assert NO_CHANGES.has_default_rate(run) == (not train)


def test_a_short_run_on_all_weights_warms_up_for_twenty_steps(asked):
    options = "model", "letters", "--set=total_tokens=50000"
    full, adapters = new_run(*options, "--full").train, new_run(*options).train
    assert full.warmup_tokens == pytest.approx(20 * full.step_tokens, rel=0.05)
    assert adapters.warmup_tokens == new_run(*options, "--full", "--lr=1e-4").train.warmup_tokens == 1500

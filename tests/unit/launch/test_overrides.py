"""`--rank`, `--set` and their kin arrive in the run, and `--new-data` starts again."""

import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from swarm.config import load_run
from swarm.errors import ConfigError
from swarm.launch.from_model import run_from_model
from swarm.launch.overrides import given_settings
from swarm.peer.options.peer_options import parse_peer_config, peer_arguments
from tests.unit.launch.test_from_model import edit, start


def parse(options):
    return parse_peer_config(shlex.split(f"--new-swarm --model a/b --data x --lora {options}"), {})


@pytest.mark.parametrize(
    ("options", "given"),
    [
        ("--rank 8", {"model.lora.rank": 8, "model.lora.alpha": 16}),
        ("--set rank=8 --set alpha=4", {"model.lora.rank": 8, "model.lora.alpha": 4}),
        ("--seed 0 --set total_tokens=2M", {"seed": 0, "train.total_tokens": 2_000_000}),
        ("--set targets=q_proj,v_proj", {"model.lora.targets": ["q_proj", "v_proj"]}),
        ("--set 'train.betas=[0.9, 0.99]' --set name=1e3", {"train.betas": (0.9, 0.99), "name": "1e3"}),
        ("--set learning-rate=2e-4 --set phases.beta=0.2", {"train.learning_rate": 2e-4, "phases.beta": 0.2}),
    ],
)
def test_options_name_keys_of_the_run(options, given):
    config = parse(options)
    assert given_settings(config) == given and parse_peer_config(peer_arguments(config), {}) == config


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--set seed", "needs KEY=VALUE"),
        ("--set wieght_decay=1", "did you mean weight_decay"),
        ("--set seed=many", "seed must be int"),
        ("--set seed=[", "seed must be int"),
        ("--rank 0", "must be 1 to 1,024"),
        ("--seed 1 --set seed=2", "given twice"),
        ("--set share_text=true", "use --share-text"),
        ("--set nonce=0123456789abcdef", "unknown key"),
        ("--set train=1", "unknown key"),
    ],
)
def test_a_wrong_setting_is_refused_at_once(options, message):
    with pytest.raises(ConfigError, match=message):
        parse(options)


@pytest.mark.parametrize(
    ("rows", "settings", "percent"), [(100, [], 10), (600, [], 5), (100, ["held_out_percent=2"], 2)]
)
def test_more_rows_of_a_small_file_are_held_out(asked, tmp_path, rows, settings, percent):
    file = tmp_path / "rows.csv"
    file.write_text("prompt,completion\n" + "".join(f"What follows {n}?,It is {n + 1}.\n" for n in range(rows)))
    [source] = load_run(start(replace(asked, data=str(file), set=settings))[0]).sources.values()
    assert source.held_out_percent == percent


def test_the_other_settings_adapt_to_those_that_are_given(asked):
    settings = ["total_tokens=64k", "held_out_percent=20", "bits=8"]
    asked = replace(asked, lora=True, rank=4, sequence_length=32, batch_size=3, seed=7, set=settings)
    run = load_run(start(asked)[0])
    assert (run.model.lora.rank, run.model.lora.alpha, run.seed, run.data.held_out_percent) == (4, 8, 7, 20)
    assert (run.train.sequence_length, run.train.batch_sequences, run.train.total_tokens) == (32, 3, 64_000)
    assert run.train.warmup_tokens == 1900 and run.averaging.bits == 8 and run.averaging.tokens_per_round % 96 == 0
    assert start(asked, set=settings[::-1])[0] == start(asked)[0] != start(asked, seed=8)[0]
    with pytest.raises(ConfigError, match="weight_decay and clip_norm must not be negative"):
        run_from_model(replace(asked, set=["weight_decay=-1"]))


def test_new_data_starts_one_new_run_for_each_correction_and_keeps_edits(asked):
    files = [start(asked)[0]]
    assert start(asked, new_data=True)[0] == files[0]
    edit(files[0], "held_out_percent: 5.0", "held_out_percent: 9.0")
    for correction in ("one", "another"):
        Path("letters/0.txt").write_text(correction)
        assert start(asked)[0] == files[-1]
        files.append(start(asked, new_data=True)[0])
        assert start(asked, new_data=True)[::2] == (files[-1], [])
    runs = list(map(load_run, files))
    assert len({run.nonce for run in runs}) == 3 and {run.data.held_out_percent for run in runs} == {9}

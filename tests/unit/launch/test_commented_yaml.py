"""Any run config can be written as a commented file that loads as exactly the same run."""

import dataclasses
import random
from pathlib import Path

import pytest

from swarm.config import AccessConfig, DataConfig, LoraConfig, ModelConfig, RunConfig, TrainConfig, load_run
from swarm.host.presets import run_file
from swarm.launch.commented_yaml import ALWAYS_WRITTEN, COMMENTS, commented_yaml
from swarm.launch.from_model import run_from_model

PLAIN = RunConfig(name="plain", model=ModelConfig(source="ada/model"), data=DataConfig(files=["letters"]))


def assert_round_trips(run, folder):
    file = folder / "run.yaml"
    file.write_text(commented_yaml(run, file=str(file), text_tokens=12_345), encoding="utf-8")
    loaded = load_run(file)
    assert loaded == run and loaded.run_id == run.run_id
    return file.read_text(encoding="utf-8")


@pytest.mark.parametrize("file", sorted(run_file(None).parent.glob("*.yaml")), ids=lambda file: file.stem)
def test_the_ready_made_runs_round_trip(file, tmp_path):
    assert_round_trips(load_run(file), tmp_path)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("lora", [False, True])
def test_chosen_runs_round_trip(asked, tmp_path, lora):
    Path("pairs.jsonl").write_text("".join(f'{{"question": "{n}?", "answer": "{n}!"}}\n' for n in range(200)))
    for data in ("letters", "pairs.jsonl"):
        run, _ = run_from_model(dataclasses.replace(asked, data=data, lora=lora, epochs=1 / 3))
        assert_round_trips(run, tmp_path)


def test_floats_keep_every_digit(tmp_path):
    rng = random.Random(0)
    for rate in [1e-5, 5e-324, 0.1 + 0.2, 1.0, *(10 ** rng.uniform(-12, 0) for _ in range(20))]:
        train = TrainConfig(learning_rate=rate, betas=(rate / 2, 0.0), weight_decay=1 / max(rate, 1e-30))
        assert_round_trips(dataclasses.replace(PLAIN, train=train), tmp_path)


@pytest.mark.parametrize("word", ["no", "null", "1e3", "007", "~", "a: b # c", "\"'\\", "Grüße 😀", "a\nb\x85", ""])
def test_names_stay_text(word, tmp_path):
    assert_round_trips(dataclasses.replace(PLAIN, data=DataConfig(files=[word], text_field=word)), tmp_path)


def test_defaults_are_left_out_except_those_that_people_edit(tmp_path):
    run = dataclasses.replace(PLAIN, model=ModelConfig(source="ada/model", lora=LoraConfig()), access=AccessConfig())
    text = assert_round_trips(run, tmp_path)
    assert all(f"{key.rpartition('.')[2]}: " in text for key in ALWAYS_WRITTEN) and "one epoch is 12_345" in text
    assert "seed" not in text and "averaging" not in text and ALWAYS_WRITTEN <= COMMENTS.keys()

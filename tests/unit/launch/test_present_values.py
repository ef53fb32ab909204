"""In a new run, a setting changes only itself and what derives from it."""

import dataclasses
import json

import pytest

from swarm.cli.start import start_config
from swarm.config import load_run
from swarm.config.reader import load_yaml
from swarm.errors import ConfigError
from swarm.launch.from_model import check_sharing_options, run_from_model
from swarm.launch.overrides import _SET_BY_OPTION, KEY_TYPES
from swarm.launch.preview import preview_run
from swarm.train.optim.long_run_defaults import with_file_defaults
from tests.swarm.support import write_run
from tests.unit.post_training.support import write_rows


def values_of(run):
    """By the keys of `--set`."""
    source = run.data or next(iter(run.sources.values()))
    sections = {"": run, "model.": run.model, "model.lora.": run.model.lora, "data.": source}
    sections |= {"train.": run.train, "averaging.": run.averaging, "pipeline.": run.pipeline}
    sections |= {"phases.": next(iter(run.phases), None)}
    values = {at + key: value for at, part in sections.items() if part for key, value in vars(part).items()}
    return {key: value for key, value in values.items() if key in KEY_TYPES and key not in _SET_BY_OPTION}


def new_run(*words):
    return run_from_model(start_config([*words, "--no-share-text"]))[0]


def changed_keys(run, other):
    before = values_of(run)
    return {key for key, value in values_of(other).items() if before.get(key) != value}


@pytest.mark.nightly
@pytest.mark.parametrize(
    "command",
    [
        "model letters --full",
        "model chats.jsonl",
        "model chats.jsonl --reward=exact",
        "new letters --size=200k --set=total_tokens=50000",
    ],
)
def test_a_key_that_is_set_to_its_present_value_changes_nothing(asked, tmp_path, command):
    write_rows(tmp_path / "chats.jsonl", [{"prompt": f"{one}?", "completion": "yes"} for one in range(60)])
    write_rows(tmp_path / "pairs.jsonl", [{"prompt": f"{one}?", "chosen": "a", "rejected": "b"} for one in range(60)])
    run = new_run(*command.split())
    values = values_of(run)
    if command.startswith("new"):
        del values["tokenizer"]  # The command has trained it. One that exists already decides the model's shape.
    changes = {}
    for key, value in values.items():
        if value is not None:
            other = new_run(*command.split(), f"--set={key}={value if isinstance(value, str) else json.dumps(value)}")
            changes[key] = None if other == run else changed_keys(run, other)
    assert len(changes) > 40
    assert (changes.pop("train.learning_rate") or set()) <= {"train.warmup_tokens"}  # it is no longer a default
    assert {key: changed for key, changed in changes.items() if changed is not None} == {}


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("total", [500_000, 100_000_000])
def test_a_key_of_a_run_file_that_has_its_present_value_changes_nothing(tmp_path, total):
    def run_with(section, **values):
        document = {"train": {"total_tokens": total}, "averaging": {}}
        document[section] |= json.loads(json.dumps(values))
        file.write_text(json.dumps(head | document))
        return with_file_defaults(load_run(file), file)

    file = write_run(tmp_path, format=None)
    head = load_yaml(file)
    run = run_with("train")
    for section in "train", "averaging":
        for key, value in vars(getattr(run, section)).items():
            assert changed_keys(run, run_with(section, **{key: value})) <= {"format"}, key


@pytest.mark.nightly
def test_check_names_the_method(asked):
    lines = preview_run(start_config(["model", "letters", "--from-scratch", "--no-share-text", "--check"]))
    text = " ".join(" ".join(lines).split())
    assert "method long run with lookahead: Muon at a learning rate of 0.0085, in steps of 128 tokens" in text


def test_another_optimizer_keeps_the_method(asked):
    usual = new_run("model", "letters", "--from-scratch")
    other = new_run("model", "letters", "--from-scratch", "--set=optimizer=adamw")
    assert changed_keys(usual, other) == {"train.optimizer", "train.muon_momentum"}


def test_the_advice_to_share_text_changes_nothing_else(asked, tmp_path):
    file = write_run(tmp_path, format=None)
    usual = with_file_defaults(load_run(file), file)
    with pytest.raises(ConfigError) as refusal:
        check_sharing_options(dataclasses.replace(asked, share_text=True), usual, str(file))
    file.write_text(file.read_text() + "\n".join(refusal.value.do.split("`")[1::2]))
    assert with_file_defaults(load_run(file), file) == dataclasses.replace(usual, share_text=True)

"""`--recipe` derives a valid run at any length, and refuses early what it cannot do."""

import json
from pathlib import Path

import pytest

from swarm.cli import start
from swarm.config import load_run
from swarm.host.home import Home
from swarm.host.presets import run_file
from swarm.new_run.chosen_text import choose_data
from swarm.new_run.from_model import run_from_model, write_run_file
from swarm.train.holding.run_warnings import schedule_warnings
from tests.unit.post_training.support import write_rows

RECIPE = "--recipe gpt-jt --tasks p3=tasks.jsonl ni=none cot=none"


@pytest.fixture(autouse=True)
def rows(asked, monkeypatch):
    monkeypatch.setenv("SWARM_HOME", asked.home)
    write_rows(Path("tasks.jsonl"), [{"inputs": f"{one}?", "targets": "yes"} for one in range(60)])


def parse(options):
    return start.start_config(f"model letters {RECIPE} {options}".split())


@pytest.mark.repeats_in_ci
@pytest.mark.parametrize(("tokens", "length"), [(10_000, 512), (3_540_000_000, 2048)])
def test_schedule_follows_the_length(tokens, length):
    preset = load_run(run_file("gpt-jt"))
    Path("model/config.json").write_text(json.dumps(preset.model.config))
    run, _ = run_from_model(parse(f"--set total_tokens={tokens}"))
    assert run.phases[0].tokens == round(tokens * 262 / 354) and run.phases[1].mixture == {"p3": 20, "pile": 55}
    assert (run.train.sequence_length, run.train.optimizer, run.fragments) == (length, "adamw", 28)
    assert run.averaging.lookahead and run.averaging.adaptive and run.averaging.bits == 1
    assert run.is_private and run.model.lora is None and not list(schedule_warnings(run))
    assert start.THE_PILE.endswith(preset.sources["pile"].hub)


def test_command_keeps_its_settings_and_finds_its_file_again(asked):
    config = parse("--set total_tokens=1M --lr 3e-5 --set bits=2 --sequence-length 64")
    with Home.open(Path(asked.home)) as home:
        first, second = (write_run_file(config, home, print).run for _ in range(2))
    run = load_run(first)
    assert first == second and (run.train.learning_rate, run.averaging.bits, run.train.sequence_length) == (3e-5, 2, 64)
    assert "for p3" in choose_data(config).summary, "the question about sharing names all files"


@pytest.mark.repeats_in_ci
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (f"model letters {RECIPE}", "needs a duration or a length"),
        (f"model letters {RECIPE} --duration 1h --lora", "--lora cannot be used"),
        (f"model letters {RECIPE} --duration 1h --set objective=causal", "phases.objective cannot be used"),
        (f"new letters {RECIPE} --duration 1h", "needs a pretrained model"),
        (f"model letters {RECIPE} --set total_tokens=100", "too few for the recipe"),
        (f"model tasks.jsonl {RECIPE} --duration 1h", "needs plain text"),
        (f"model letters {RECIPE} p3=none --duration 1h", "names p3 twice"),
        (f"model letters {RECIPE} --duration 1h --raft typo", "no file or folder typo"),
        ("model letters --recipe gpt-jt --duration 1h --tasks ni=typo", "no file or folder typo"),
        ("model letters --tasks p3=none", "--tasks needs --recipe"),
        ("model letters --raft none", "--raft needs --recipe"),
    ],
)
def test_unusable_command_is_refused(capsys, words, message):
    assert start.main([*words.split(), "--check"]) == 2
    assert message in " ".join(capsys.readouterr().err.split())

"""`--recipe` derives a valid run at any length, and refuses early what it cannot do."""

import json
import re
from pathlib import Path

import pytest

from swarm.cli import final_raft, start
from swarm.config import load_run
from swarm.errors import ConfigError
from swarm.events import Check, Warning
from swarm.home.home import Home
from swarm.host.presets import run_file
from swarm.launch import recipe
from swarm.launch.chosen_text import choose_data
from swarm.launch.from_model import run_from_model, write_run_file
from swarm.launch.run_warnings import schedule_warnings
from tests.unit.post_training.support import write_rows

RECIPE = "--recipe gpt-jt --tasks p3=tasks.jsonl ni=none cot=none"


@pytest.fixture(autouse=True)
def rows(asked, monkeypatch):
    monkeypatch.setenv("SWARM_HOME", asked.home)
    write_rows(Path("tasks.jsonl"), [{"inputs": f"{one}?", "targets": "yes"} for one in range(60)])


def parse(options):
    return start.start_config(f"model letters {RECIPE} {options}".split())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("tokens", "length"), [(10_000, 512), (3_540_000_000, 2048)])
def test_schedule_follows_the_length(tokens, length):
    preset = load_run(run_file("gpt-jt"))
    Path("model/config.json").write_text(json.dumps(preset.model.config))
    run, _ = run_from_model(parse(f"--set total_tokens={tokens} --recipe-form long"))
    assert run.phases[0].tokens == round(tokens * 262 / 354) and run.phases[1].mixture == {"p3": 20, "pile": 55}
    assert (run.train.sequence_length, run.train.optimizer, run.fragments) == (length, "adamw", 28)
    assert run.averaging.lookahead and run.averaging.adaptive and run.averaging.bits == 1
    assert run.is_private and run.model.lora is None and not list(schedule_warnings(run))
    assert start.THE_PILE.endswith(preset.sources["pile"].hub)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("options", "objectives"),
    [
        ("--set total_tokens=999M", ["answers"]),
        ("--set total_tokens=1B", ["ul2r", "prefix"]),
        ("--set total_tokens=1B --recipe-form short", ["answers"]),
        ("--set total_tokens=50k --set format=8", ["answers"]),
    ],
)
def test_the_length_or_the_option_chooses_the_form(options, objectives):
    run, _ = run_from_model(parse(options))
    assert [phase.objective for phase in run.phases] == objectives
    assert run.sources["p3"].fill_rows
    if objectives == ["answers"]:
        assert run.phases[0].mixture == {"p3": 90, "pile": 10} and run.train.batch_sequences == 1
        assert not run.model.new_rows, "its export must have the original's shape"


@pytest.mark.slow
def test_a_second_experiment_keeps_the_length_of_the_first(asked, monkeypatch):
    runs = []
    with Home.open(Path(asked.home)) as home:
        for tokens, options in (60_000, ""), (40_000, "--lr 0.001"):
            monkeypatch.setattr(recipe, "_tokens_in", lambda *_, tokens=tokens: tokens)
            runs.append(load_run(write_run_file(parse(f"--duration 1h {options}"), home, lambda event: None).run))
    first, second = runs
    assert second.train.total_tokens == 60_000 and second.train.learning_rate == 0.001
    assert (second.phases, second.averaging) == (first.phases, first.averaging)


def test_a_stored_run_keeps_its_form_if_the_default_has_changed(asked, monkeypatch):
    with Home.open(Path(asked.home)) as home:
        with monkeypatch.context() as earlier:
            earlier.setattr(recipe, "LONG_FORM_TOKENS", 50_000_000)
            first = write_run_file(parse("--set total_tokens=50M"), home, lambda event: None)
        again = write_run_file(parse("--set total_tokens=50M"), home, lambda event: None)
    assert again.run == first.run and load_run(Path(again.run)).objective.has_prefix


def test_the_recipe_can_stand_in_a_config_file():
    Path("options.yaml").write_text("recipe: gpt-jt\nrecipe-form: long\n")
    config = start.start_config(["model", "letters", "--config", "options.yaml", "--set", "total_tokens=1M"])
    assert (config.recipe, config.recipe_form, config.lora) == ("gpt-jt", "long", False)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("options", "note", "warnings"),
    [
        ("--set total_tokens=3k", r"short form: .* learns about \d+ answers$", []),
        ("--set total_tokens=3k --recipe-form long", "long form: .* answers$", ["make a model answer worse"]),
        ("--set total_tokens=1B", "long form: .* has not been trained at this length", ["pile is read", "p3 is read"]),
    ],
)
def test_the_start_names_the_form_its_answers_and_its_risks(asked, options, note, warnings):
    events = []
    with Home.open(Path(asked.home)) as home:
        write_run_file(parse(options), home, events.append)
    [said] = [event.text for event in events if isinstance(event, Check) and event.name == "recipe"]
    warned = [event.text for event in events if isinstance(event, Warning)]
    assert re.match(note, said)
    assert len(warned) == len(warnings) and all(part in text for part, text in zip(warnings, warned, strict=True))


@pytest.mark.slow
def test_check_shows_each_source_of_each_phase_with_its_gaps(capsys):
    words = f"model letters {RECIPE} --set total_tokens=20k --recipe-form long --raft none --check"
    assert start.main(words.split()) == 0
    shown = capsys.readouterr().out
    assert re.findall(r"sample \d, of (.*)", shown) == ["pile in phase 1", "p3 in phase 2", "pile in phase 2"]
    assert re.search(r"given +\| \[(S2S|NLU|NLG)\]", shown) and re.search(r"rows +\d+ tokens each", shown)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("form", ["long", "short"])
def test_an_empty_table_of_tasks_is_refused_at_the_start(capsys, form):
    Path("tasks.csv").write_text("inputs,targets\n")
    words = f"model letters {RECIPE.replace('jsonl', 'csv')} --set total_tokens=20k --recipe-form {form} --raft none"
    assert start.main([*words.split(), "--check"]) == 2
    assert "'p3'" in capsys.readouterr().err


@pytest.mark.nightly
def test_unreadable_raft_refuses_a_new_run():
    Path("raft").mkdir()
    config = parse("--set total_tokens=20k")
    with pytest.raises(ConfigError, match="RAFT, which cannot be read"):
        final_raft.checked_raft_source(config, "raft")


def test_command_keeps_its_settings_and_finds_its_file_again(asked):
    config = parse("--set total_tokens=1M --lr 3e-5 --set bits=2 --sequence-length 64")
    with Home.open(Path(asked.home)) as home:
        first, second = (write_run_file(config, home, print).run for _ in range(2))
    run = load_run(first)
    assert first == second and (run.train.learning_rate, run.averaging.bits, run.train.sequence_length) == (3e-5, 2, 64)
    assert "for p3" in choose_data(config).summary, "the question about sharing names all files"


@pytest.mark.slow_repeats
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
        ("model letters --recipe-form long", "--recipe-form needs --recipe"),
        ("model letters --raft none", "--raft needs --recipe"),
    ],
)
def test_unusable_command_is_refused(capsys, words, message):
    raft = ["--raft", "none"] if "--recipe " in words and "--raft" not in words else []
    assert start.main([*words.split(), *raft, "--check"]) == 2
    assert message in " ".join(capsys.readouterr().err.split())

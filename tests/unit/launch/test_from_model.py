"""A model and a text become a run file in the home folder, and the same command finds it again."""

import json
import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from swarm.config import ModelConfig, PeerConfig, load_run
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.home.saved_run import save_run
from swarm.launch.chosen_text import choose_text
from swarm.launch.early_checks import check_early
from swarm.launch.from_model import run_from_model, write_run_file

WITHOUT_INPUTS = """\
name: letters
model:
  source: "~/model"
tokenizer: "~/model"
fragments: 2
data:
  files: ["~/letters"]
  held_out_percent: 4
train:
  sequence_length: 128
  batch_sequences: 1
  learning_rate: 0.00005
  warmup_tokens: 3600
  total_tokens: 120_000
  betas: [0.9, 0.998]
averaging:
  tokens_per_round: 6000
  max_round_s: 60
  bits: 4
  outer_momentum: 0.65
"""


def start(config, **changes):
    """(the run file that this command starts from, its line in the checklist, the warnings)"""
    events = []
    with Home.open(config.home) as home:
        started = write_run_file(replace(config, **changes), home, events.append)
    assert started == PeerConfig(new_swarm=True, run=started.run, home=config.home)
    return Path(started.run), events[1].text, [event.text for event in events if event.kind == "warning"]


def put(config, name, text):
    file = Path(config.home, "run-files", name)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def test_the_file_is_the_run_and_says_what_each_setting_does(asked, tmp_path):
    file, line, warnings = start(asked)
    assert file == tmp_path / "home/run-files/letters.yaml" and not warnings
    assert line.startswith("~/home/run-files/letters.yaml: ") and line.endswith("times your text")
    run = load_run(file)
    assert run == run_from_model(asked)[0] and (run.access.join, run.share_text) == ("open", False)
    assert "--new-swarm --run ~/home/run-files/letters.yaml" in file.read_text()
    assert "# if the loss jumps" in file.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("stage", [{"fragments": "0:1"}, {"max_fragments": 1}])
def test_a_step_of_plain_text_has_a_row_for_each_of_several_stages(asked, stage):
    def shape(**changes):
        train = run_from_model(replace(asked, **changes), said.append)[0].train
        return train.batch_sequences, train.sequence_length

    said = []
    rows, length = shape()
    assert rows < 4 and not said
    more, shorter = shape(**stage)
    assert more * shorter == rows * length and more > rows and (more >= 4 or shorter == 64)
    assert f"--sequence-length {length}" in said[0]
    assert shape(**stage, sequence_length=length) == shape(**stage, batch_size=rows) == (rows, length)


def test_the_options_arrive_in_the_run(asked):
    rows = [{"ask": f"What is {number}?", "say": f"It is {number}. " * 20} for number in range(100)]
    Path("pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    asked = replace(
        asked,
        data="pairs.jsonl",
        lora=True,
        private=True,
        share_text=True,
        learning_rate=1.2345e-5,
        epochs=7.0,
        text_field="say",
        prompt_field="ask",
    )
    run, (chosen, size) = load_run(start(asked)[0]), run_from_model(asked)
    [source] = run.sources.values()
    assert run == chosen and run.access.join == "invite" and run.share_text and run.model.lora is not None
    assert (run.train.learning_rate, source.text_field, source.prompt_field) == (1.2345e-5, "say", "ask")
    assert run.train.total_tokens == pytest.approx(7 * size.tokens, rel=0.05)


def test_run_is_named_after_a_file_but_not_after_a_folder(asked):
    assert run_from_model(asked)[0].name == "my-text"
    assert choose_text("letters/*.txt").public_name == "my-text"
    assert choose_text("letters/0.txt").public_name == "0"


def test_all_files_reads_what_a_folder_leaves_out(asked):
    Path("letters/.gitignore").write_text("[0-4].txt\n")
    assert [run_from_model(replace(asked, all_files=value))[1].documents for value in (False, True)] == [5, 10]
    filtered, whole = start(asked)[0], start(asked, all_files=True)[0]
    assert load_run(whole).data.all_files and "all_files" not in filtered.read_text()
    with pytest.raises(ConfigError, match="--all-files conflicts"):
        check_early(PeerConfig(new_swarm=True, run=str(filtered), all_files=True))


@pytest.mark.slow
def test_command_finds_its_run_file_after_defaults_change(asked, monkeypatch):
    commands = [{}, {"lora": True}, {"private": True}, {"epochs": 2.0}]
    files = [start(asked, **changes)[0] for changes in commands]
    assert [file.stem for file in files] == ["letters", "letters-2", "letters-3", "letters-4"]
    monkeypatch.delattr("swarm.launch.from_model.choose_settings")
    assert [start(asked, **changes)[::2] for changes in commands] == [(file, []) for file in files]
    monkeypatch.chdir("letters")
    assert start(asked, model="../model", data="~/letters")[0] == files[0]


def test_an_edited_file_is_used_and_never_passed_over(asked):
    file = start(asked)[0]
    edit(file, "join: open", "join: invite")
    assert start(asked)[0] == file and start(asked)[1].endswith("with your edits")
    with pytest.raises(ConfigError, match=r"you have edited ~/home/run-files/letters\.yaml") as caught:
        start(asked, epochs=2.0)
    assert "differs in --epochs" in caught.value.why and "--run ~/home/run-files/letters.yaml" in caught.value.do
    edit(file, "total_tokens:", "totl_tokens:")
    with pytest.raises(ConfigError, match=r"letters\.yaml: unknown key 'train\.totl_tokens'"):
        start(asked)


def test_an_edited_file_of_another_command_is_mentioned(asked):
    plain, adapters = start(asked)[0], start(asked, lora=True)[0]
    edit(adapters, "join: open", "join: invite")
    file, _, [warning] = start(asked)
    assert file == plain and "letters-2.yaml is not used by this command" in warning
    shutil.copytree("model", "export")
    assert start(asked, model="export")[2] == [warning]


def test_a_run_is_never_open_if_the_command_says_private(asked):
    file = start(asked, private=True)[0]
    assert check_early(PeerConfig(new_swarm=True, run=str(file), private=True)) == ""
    edit(file, "join: invite", "join: open")
    with pytest.raises(ConfigError, match="--private conflicts with the run file"):
        start(asked, private=True)
    for options, advice in [
        ({"run": str(file), "private": True}, "set `access: {join: invite}` there"),
        ({"run": str(file), "share_text": True}, "set `share_text: true`"),
        ({"private": True}, "copy the file"),
    ]:
        with pytest.raises(ConfigError, match="conflicts with the run file") as caught:
            check_early(PeerConfig(new_swarm=True, **options))
        assert advice in caught.value.do


@pytest.mark.parametrize("share_text", [False, True])
def test_changed_text_keeps_its_run_and_is_reported_if_the_length_no_longer_suits_it(asked, share_text):
    asked = replace(asked, share_text=share_text)
    file = start(asked)[0]
    edit(Path("letters/0.txt"), "Dear", "Dearest")
    assert start(asked)[::2] == (file, [])
    Path("letters/new.txt").write_text("News. " * 10_000)
    found, _, [warning] = start(asked)
    assert found == file and "(39.6 kB, now 99.6 kB)" in warning and "--new-data" in warning


def test_a_file_without_stored_inputs_is_recognized_by_its_content(asked):
    file = put(asked, "letters.yaml", WITHOUT_INPUTS)
    for options in ({}, {"expected_upload": 10**6}):
        assert start(asked, **options)[::2] == (file, [])
    assert file.read_text() == WITHOUT_INPUTS
    for options in ({"lora": True}, {"private": True}, {"learning_rate": 1e-4}):
        other, _, [warning] = start(asked, **options)
        assert other != file and "letters.yaml is not used by this command" in warning
    os.utime("letters/3.txt", (file.stat().st_mtime + 5,) * 2)
    assert "1 of 10 files were modified" in start(asked)[2][0]


def test_of_several_such_files_the_one_that_the_command_has_started_is_used(asked):
    edited = put(asked, "letters.yaml", WITHOUT_INPUTS + "access: {join: invite}\n")
    plain = put(asked, "letters-2.yaml", WITHOUT_INPUTS)
    put(asked, "letters-3.yaml", WITHOUT_INPUTS + "  whiten: true\n")
    with Home.open(asked.home) as home:
        save_run(replace(load_run(plain), model=ModelConfig(config={"model_type": "gptj"})), home)
    file, _, warnings = start(asked)
    assert file == plain and any("--run ~/home/run-files/letters.yaml" in warning for warning in warnings)
    assert start(asked, private=True)[0] == edited


def test_the_encoding_of_a_run_need_not_be_repeated(asked):
    file = start(asked, encoding="cp1252")[0]
    assert start(asked)[0] == file != start(asked, encoding="cp1250")[0]


def test_damaged_inputs_do_not_lose_the_run(asked):
    file = start(asked, lora=True, private=True)[0]
    file.with_suffix(".inputs.json").write_text('{"options": ')
    assert start(asked, lora=True, private=True)[0] == file


def with_table(config, header, row, **changes):
    Path("rows.csv").write_text(f"{header}\n" + "".join(f"{row.format(number)}\n" for number in range(60)))
    return replace(config, data="rows.csv", **changes)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("header", "row", "answer"),
    [
        ("text,category", "Card {}?,lost", "category"),
        ("source,likes,Text,Intent", "web,3,Card {}?,lost", "Intent"),
        ("text,user,likes,replies,label,label_text", "Card {}?,ada,3,0,1,lost", "label_text"),
    ],
)
def test_a_script_learns_the_label_column(asked, header, row, answer):
    notes = []
    (source,) = run_from_model(with_table(asked, header, row), notes.append)[0].named_sources().values()
    assert (source.format, source.prompt_field.lower(), source.text_field) == ("chat", "text", answer)
    assert "--text-field" in notes[0]
    assert run_from_model(with_table(asked, header, row, text_field="text"))[0].data is not None


def test_a_script_must_choose_if_a_column_may_be_no_label(asked):
    with pytest.raises(ConfigError, match=r"--prompt-field text --text-field likes.*--text-field text"):
        run_from_model(with_table(asked, "text,likes", "Post {},3"))


@pytest.mark.slow
def test_a_stored_run_that_ignores_its_labels_resumes(asked, monkeypatch):
    config = with_table(asked, "text,category", "Card {}?,lost")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("swarm.launch.from_model.with_label_column", lambda config, text, say: config)
        file, _, _ = start(config)
    assert start(config)[0] == file and load_run(file).data is not None


@pytest.mark.slow
def test_a_new_run_is_refused_if_most_prompts_are_too_long_for_the_model(asked):
    config = with_table(asked, "question,answer", "{} " + "word " * 1000 + ",yes")
    with pytest.raises(ConfigError, match="100 % of the examples are longer than a row"):
        run_from_model(config)
    assert run_from_model(replace(config, sequence_length=8192))[1].tokens > 60 * 5000
    run, size = run_from_model(replace(config, set=["cut_prompts=true"]))
    assert size.tokens == pytest.approx(60 * run.train.sequence_length, rel=0.05)

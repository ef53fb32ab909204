"""The published config of a run has no folder, and the starter and friends still find their text."""

from dataclasses import replace
from pathlib import Path

import pytest

from swarm.config import ModelConfig, RunConfig, SourceConfig, canonical_json, run_from_json
from swarm.config.describe import data_names, model_name
from swarm.config.local_paths import published, without_folders
from swarm.data.files.local_files import FilesBelow
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.home.saved_run import save_run, saved_run, saved_runs

MODEL = ModelConfig(
    config={"model_type": "llama", "tie_word_embeddings": False, "text_config": {"_name_or_path": "/home/secret/m"}}
)


def run_on(tokenizer="~/secret/secret-model", **sources):
    sources = {name: SourceConfig(files=one) if isinstance(one, list) else one for name, one in sources.items()}
    return RunConfig(name="mine", model=MODEL, sources=sources, tokenizer=tokenizer)


@pytest.mark.parametrize(
    "files, hidden",
    [
        (["/home/secret/diary.jsonl"], ["/FOLDER/diary.jsonl"]),
        (["~/secret"], ["/FOLDER"]),
        (["../secret/**/*.txt"], ["/FOLDER/**/*.txt"]),
        ([r"C:\Users\secret\diary.csv"], ["/FOLDER/diary.csv"]),
        (["secret/a.txt", "secret/b.txt"], ["/FOLDER/a.txt", "/FOLDER/b.txt"]),
        (["/home/secret/a.txt", "/mnt/secret-2"], ["/FOLDER/text/a.txt", "/FOLDER/text.2"]),
    ],
)
def test_published_config_has_no_folder(files, hidden):
    run = published(run_on(text=files))
    received = run_from_json(canonical_json(run), run_id=run.run_id)
    assert b"secret" not in canonical_json(run) and "secret" not in model_name(received) + str(data_names(run))
    assert (run.sources["text"].files, received.sources["text"].files) == (files, hidden)
    assert without_folders(received).run_id == run.run_id


def test_folder_is_hidden_even_if_its_name_looks_like_a_file_or_a_pattern(tmp_path):
    for name in ("secret.doe", "secret [2026]"):
        (tmp_path / name).mkdir()
        assert without_folders(run_on(text=[str(tmp_path / name)])).sources["text"].files == ["/FOLDER"]


def test_only_public_names_of_models_and_data_sets_stay():
    hub = SourceConfig(hub="owner/set", files=["train/*.json"])
    run = without_folders(run_on(f"~/.swarm/models/hub-{'a' * 40}/gpt2", a=hub, b=SourceConfig(hub="/secret/set")))
    assert (model_name(run), run.sources["a"], data_names(run)) == ("gpt2", hub, ["owner/set", "b"])


@pytest.mark.parametrize(
    "text, validation, hidden",
    [
        ("/secret", "/secret/dev/0.jsonl", "/FOLDER/dev/0.jsonl"),
        ("/home/a.jsonl", "/home/secret/b.jsonl", "/FOLDER/b.jsonl"),
        ("/text", "/home/secret", "/FOLDER/validation"),
    ],
)
def test_validation_files_keep_only_their_position_within_the_text(text, validation, hidden):
    run = run_on(text=SourceConfig(files=[text], eval_files=[validation]))
    assert without_folders(run).sources["text"].eval_files == [hidden]


def test_home_folder_of_the_starter_restores_the_paths_under_the_same_id(tmp_path):
    run = published(run_on(text=["~/secret/diary.jsonl"]))
    with Home.open(tmp_path) as home:
        folder = save_run(run, home)
        save_run(run_from_json(canonical_json(run)), home)  # the starter joins through a friend
        for stored in (saved_run(home), *saved_runs(home.path)):
            assert replace(stored, model=run.model) == run
            assert canonical_json(stored) == canonical_json(run) == (folder / "run.json").read_bytes()


def test_friend_reads_each_source_from_the_folder_of_its_name(tmp_path):
    run = without_folders(run_on(text=["/srv/secret/*.txt"], tasks=["/home/secret"]))
    for name in ("text/a.txt", "tasks/b.jsonl"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text("x")
    found = [FilesBelow(run, tmp_path).find(run.sources[name].files)[0][0] for name in ("text", "tasks")]
    assert found == ["a.txt", "b.jsonl"]


@pytest.mark.parametrize("pattern", ["~/letters", "~/letters/**/*.txt"])
def test_friend_who_names_their_whole_home_is_refused(tmp_path, monkeypatch, pattern):
    monkeypatch.setattr(Path, "home", lambda: tmp_path)
    (tmp_path / "tax.txt").write_text("x")
    run = without_folders(run_on(text=[pattern]))
    with pytest.raises(ConfigError, match="all your files"):
        FilesBelow(run, tmp_path).find(run.sources["text"].files)

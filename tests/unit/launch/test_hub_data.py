"""`swarm start MODEL owner/name` trains on a data set of the hub."""

import dataclasses
import threading

import datasets
import pytest
import yaml
import zstandard
from benches.quality.distinct_rows import MODEL, write_corpus

from swarm.cli.start import start_config
from swarm.config import load_run
from swarm.config.texts import balances_texts
from swarm.data.sources import hub_files
from swarm.data.sources.hub import PARQUET
from swarm.data.sources.shards import find_shards
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError, NetworkError
from swarm.home.home import Home
from swarm.launch.chosen_text import choose_data
from swarm.launch.from_model import run_from_model, write_run_file
from swarm.launch.hub_revisions import with_hub_revisions
from tests.hub_support import small_hub
from tests.unit.data.task_sets import write_jsonl


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with small_hub(tmp_path, monkeypatch) as server:
        yield server


@pytest.fixture
def start(asked, hub, tmp_path):
    return lambda *words: start_config([asked.model, *words, "--home", str(tmp_path / "home")])


def push_commit(monkeypatch):
    monkeypatch.setattr("simulators.hub._commit", lambda folder: "1" * 40)


@pytest.mark.slow
def test_a_data_set_is_pinned_streamed_and_measured_from_a_sample(start, hub, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("swarm.data.sources.block_layout.BLOCK_BYTES", 2**14)
    write_corpus(hub.add("datasets", "ada/rows"), "text", ".jsonl", files=1, rows=10_000, chars=200)
    config = start("ada/rows")
    run, size = run_from_model(config)
    (source,) = run.sources.values()
    assert source.hub == "ada/rows" and source.streaming and len(source.commit) == 40
    assert size.documents == pytest.approx(10_000, rel=0.05) and hub.sent_bytes < 700_000
    assert run.has_common_text and not (run.share_text or run.train.epochs or balances_texts(run))
    assert "your text" not in capsys.readouterr().err

    with Home.open(tmp_path / "home") as home:
        file = write_run_file(config, home, print).run
        assert write_run_file(start("ada/rows", "--new-data"), home, print).run == file
        push_commit(monkeypatch)
        hub.asked.clear()
        assert write_run_file(start("hf://datasets/ada/rows"), home, print).run == file and not hub.asked
        newer = write_run_file(start("ada/rows", "--new-data"), home, print).run
    assert load_run(newer).sources["data"].commit == "1" * 40


@pytest.mark.slow
@pytest.mark.parametrize("revision", ["main", PARQUET])
def test_a_subset_and_a_split_are_chosen(start, hub, revision):
    top = hub.add("datasets", "ada/rows", revision)
    for subset, rows in {"small": 30, "large": 70}.items():
        write_corpus(top / subset / "extra", "chat", ".parquet", files=1, rows=rows)
    if revision == PARQUET:
        (hub.add("datasets", "ada/rows") / "rows.py").touch()
    else:
        configs = [
            {"config_name": name, "data_files": [{"split": "extra", "path": f"{name}/extra/*"}]}
            for name in ("large", "small")
        ]
        (top / "README.md").write_text(f"---\n{yaml.dump({'configs': configs})}---\n")
    mistakes = {
        "": "needs a subset.*large, small",
        "--subset smal": "no subset 'smal'",
        "--subset small": "no split 'train'.*extra",
    }
    for options, message in mistakes.items():
        with pytest.raises(ConfigError, match=f"(?s){message}"):
            run_from_model(start("ada/rows", *options.split()))
    run, size = run_from_model(start("ada/rows", "--subset", "large", "--split", "extra"))
    assert size.documents == 70 and run.sources["data"].format == "chat" and not run.sources["data"].streaming


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["text", "chat"])
def test_a_new_model_gets_its_tokenizer_from_a_data_set(asked, hub, kind):
    write_corpus(hub.add("datasets", "ada/rows"), kind, ".jsonl", files=2, rows=3000, chars=400)
    run, _ = run_from_model(start_config(["new", "ada/rows", "--size", "200k", "--home", asked.home]))
    vocabulary = load_tokenizer(run).get_vocab()
    assert run.model.from_scratch and run.has_common_text and len(vocabulary) > 259 and '":' not in vocabulary


def test_a_slice_of_preference_pairs_is_recognized(start, hub):
    rows = [{"prompt": f"{number}?", "chosen": "yes", "rejected": "no"} for number in range(40)]
    write_jsonl(hub.add("datasets", "ada/votes") / "train.jsonl", rows)
    run, size = run_from_model(start("ada/votes", "--split", "train[:50%]"))
    assert run.objective.compares_pairs and size.documents == 20


def test_mistakes_are_explained(start, asked, hub):
    for data in ("letters/typo", "typo/rows.jsonl", "./ada/rows", "typo/rows/"):
        with pytest.raises(ConfigError, match="there is no file or folder"):
            choose_data(dataclasses.replace(asked, data=data))
    with pytest.raises(ConfigError, match="--subset is only for a data set on the hub"):
        start("letters", "--subset", "a")
    with pytest.raises(ConfigError, match="--eval-data cannot be used"):
        start("ada/rows", "--eval-data", "letters")
    assert not hub.asked
    with pytest.raises(ConfigError, match="no file or folder ada/rows, and no such data set"):
        run_from_model(start("ada/rows"))
    hub.answers["ada/rows"] = (503, {})
    with pytest.raises(NetworkError, match="answers 503"):
        run_from_model(start("ada/rows"))


def test_a_missing_folder_is_called_missing_without_the_hub(start, hub, monkeypatch):
    hub.answers["texts/novels"] = (503, {})
    with pytest.raises(NetworkError, match="no file or folder texts/novels"):
        run_from_model(start("texts/novels"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with pytest.raises(ConfigError, match="no file or folder texts/novels"):
        run_from_model(start("texts/novels"))


def test_a_run_file_is_pinned_to_the_present_commit(hub, tmp_path, monkeypatch):
    hub.add("datasets", "ada/rows")
    file = tmp_path / "run.yaml"
    file.write_text(yaml.dump({"name": "rows", "model": {"config": MODEL}, "data": {"hub": "ada/rows"}}))
    pinned = with_hub_revisions(load_run(file))
    assert len(pinned.data.commit) == 40
    push_commit(monkeypatch)
    assert with_hub_revisions(pinned) == pinned != with_hub_revisions(load_run(file))


def test_a_conversion_is_read_after_the_hub_has_squashed_its_branch(start, hub, monkeypatch):
    def count_rows():
        return sum(1 for shard in find_shards(source, warn=warnings.append) for _ in shard.samples())

    folder = hub.add("datasets", "ada/rows", PARQUET) / "default" / "partial-train"
    write_corpus(folder, "text", ".parquet", files=1, rows=50)
    with pytest.raises(ConfigError, match="only the first 5 GB"):
        run_from_model(start("ada/rows"))
    source = run_from_model(start("ada/rows", "--split", "partial-train", "--set", "streaming=true"))[0].sources["data"]
    warnings = []
    push_commit(monkeypatch)
    assert count_rows() == 50, "a peer that is running"
    monkeypatch.setattr(hub_files, "_listed", {})
    assert count_rows() == 50, "a peer that joins"
    assert "only the first 5 GB" in warnings[0]
    write_corpus(folder, "text", ".parquet", files=1, rows=60)
    with pytest.raises(ConfigError, match="no longer has this run's version"):
        count_rows()
    folder.parent.rename(folder.parent.with_name("other"))
    with pytest.raises(ConfigError, match="no longer has this run's version"):
        count_rows()


def test_a_large_data_set_is_streamed_or_its_download_is_announced(start, hub, monkeypatch, capsys):
    monkeypatch.setattr("swarm.launch.hub_data.TINY_BYTES", 0)
    monkeypatch.setattr("swarm.launch.hub_data.SMALL_BYTES", 0)
    content = zstandard.compress(b'{"text": "A page."}\n' * 50)
    (hub.add("datasets", "ada/rows") / "a.jsonl.zstd").write_bytes(content)
    assert run_from_model(start("ada/rows"))[0].sources["data"].streaming
    assert "downloads" not in capsys.readouterr().err
    run_from_model(start("ada/rows", "--set", "streaming=false"))
    assert f"each peer downloads {len(content)} B" in capsys.readouterr().err


def test_local_text_can_be_streamed(start):
    assert run_from_model(start("letters", "--set", "streaming=true"))[0].sources["data"].streaming


def test_progress_bars_of_data_sets_need_no_semaphore():
    assert isinstance(datasets.utils.tqdm(disable=True).get_lock(), type(threading.RLock()))


def test_the_label_column_of_a_data_set_is_learned(start, hub):
    write_jsonl(hub.add("datasets", "ada/rows") / "train.jsonl", [{"text": f"{n}?", "label": n % 3} for n in range(60)])
    (source,) = run_from_model(start("ada/rows"))[0].sources.values()
    assert (source.format, source.prompt_field, source.text_field) == ("chat", "text", "label")

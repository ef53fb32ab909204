"""An export names no folder and quotes no local row, is as private as its text, and still finds its run at home."""

import dataclasses
import json
import os
import stat
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarm.checkpoint.scores.scorecard import ComparedAnswers, Scorecard
from swarm.cli import evaluate
from swarm.config import DataConfig
from swarm.config.local_paths import published
from swarm.errors import ConfigError
from swarm.export.export_privacy import is_private_model
from swarm.export.run_export import export_adapter, export_run
from swarm.home.run_store import RunStore
from swarm.host.system import IS_WINDOWS
from swarm.inference.opened_model import open_model
from swarm.peer.data import text_consent
from swarm.peer.join.run_folder import STARTED_HERE, resolve_base_folder
from tests.unit.inference.support import adapted, make_home, make_weights

CARD = Scorecard(samples=[ComparedAnswers(prompt="Diagnosis?", expected="flu", after="flu")])


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    """The config of this run has folders, as that of a stored run may."""
    folder = tmp_path_factory.mktemp("jdoe")
    settings = adapted(folder / "jdoe-base")
    settings["model"]["lora"]["base"] = "fp32"
    config = json.loads((folder / "jdoe-base/tokenizer_config.json").read_text())
    config |= {"name_or_path": str(folder), "merges_file": str(folder / "merges.txt")}
    (folder / "jdoe-base/tokenizer_config.json").write_text(json.dumps(config))
    (folder / "jdoe-text").mkdir()
    (folder / "jdoe-text/a.txt").write_text("".join(f"Diagnosis {number}, as before.\n" for number in range(900)))
    settings |= {"tokenizer": str(folder / "jdoe-base"), "data": {"files": [str(folder / "jdoe-text")]}}
    return dataclasses.replace(make_weights(folder, **settings), base=str(folder / "jdoe-base"), scorecard=CARD)


def files_with(folder, word):
    return [file.name for file in folder.iterdir() if word.encode() in file.read_bytes()]


def home_with(found, home):
    store = RunStore(make_home(home, found))
    store.data.write(STARTED_HERE)
    resolve_base_folder(found.run, store, found.base)
    return home


@pytest.mark.parametrize("export", [export_run, export_adapter])
def test_export_has_no_folder_and_rows_only_on_request(weights, tmp_path, export):
    shared = dataclasses.replace(weights, run=dataclasses.replace(weights.run, share_text=True))
    export(shared, tmp_path / "out")
    assert files_with(tmp_path / "out", "jdoe") == files_with(tmp_path / "out", "Diagnosis") == []
    assert (tmp_path / "out/run-id.txt").read_text().strip() == shared.run.run_id
    export(shared, tmp_path / "samples", card_samples=True)
    assert files_with(tmp_path / "samples", "Diagnosis") == ["README.md"]


@pytest.mark.nightly
@pytest.mark.parametrize("export, is_new", [(export_adapter, True), (export_run, True), (export_run, False)])
def test_comparison_finds_text_and_base_through_the_id(weights, tmp_path, capsys, export, is_new):
    found = dataclasses.replace(weights, run=published(weights.run)) if is_new else weights
    export(found, tmp_path / "out")
    words = [str(tmp_path / "out"), "--compare", "--json", "--sequences", "2", "--device", "cpu", "--home"]
    assert evaluate.main([*words, str(home_with(found, tmp_path / "home"))]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["run_id"] == found.run.run_id and "jdoe-base" in report["compared_with"]
    assert evaluate.main([*words, str(tmp_path / "elsewhere")]) == 2
    assert "--home" in capsys.readouterr().err


def test_run_id_of_a_stranger_cannot_name_a_folder(weights, tmp_path):
    export_adapter(weights, tmp_path / "out")
    home = home_with(weights, tmp_path / "home")
    (tmp_path / "out/run-id.txt").write_text(f"../runs/{weights.run.run_id}")
    with pytest.raises(ConfigError, match="does not name its base"), open_model(tmp_path / "out", home=home, say=print):
        pass


@pytest.mark.slow
def test_scores_in_the_card_name_no_local_file_or_row(weights, tmp_path):
    export_run(weights, tmp_path / "out")
    (data := tmp_path / "jdoe-test").mkdir()
    (data / "a.jsonl").write_text(json.dumps({"text": "Diagnosis, as before."}) + "\n")
    (data / "jdoe.jsonl").write_text("Diagnosis, and no JSON\n")
    words = [str(tmp_path / "out"), "--card", "--eval-data", str(data), "--device", "cpu"]
    for more in ([], ["--compare", weights.base]):
        assert evaluate.main([*words, *more]) == 0
        assert files_with(tmp_path / "out", "a separate text") == ["README.md"]
        assert files_with(tmp_path / "out", "jdoe") == files_with(tmp_path / "out", "Diagnosis") == []


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("gated", [True, False])
def test_data_set_that_needs_a_login_is_private(weights, tmp_path, monkeypatch, gated, is_stored):
    monkeypatch.setattr(text_consent, "get_token", lambda: None)  # the user has logged out since
    monkeypatch.setattr(text_consent.HfApi, "dataset_info", lambda *_, **options: SimpleNamespace(gated=gated))
    run = dataclasses.replace(weights.run, data=DataConfig(hub="ada/notes"), tokenizer="bytes", tokenizer_digest="")
    found = dataclasses.replace(weights, run=run, store=RunStore(tmp_path) if is_stored else None)
    export_adapter(found, tmp_path / "out")
    assert is_private_model(found) == gated != bool(files_with(tmp_path / "out", "Diagnosis"))


@pytest.fixture
def public_text():
    """pytest's own folders are private."""
    before = os.umask(0o022)
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o755)
        yield make_weights(Path(folder)), Path(folder, "text.txt")
    os.umask(before)


@pytest.mark.skipif(IS_WINDOWS, reason="Windows has no modes")
def test_export_is_no_more_readable_than_its_text(public_text, tmp_path):
    found, text = public_text
    for mode, modes in ((0o644, {0o755, 0o644}), (0o640, {0o700, 0o600})):
        text.chmod(mode)
        export_run(found, out := tmp_path / oct(mode))
        assert {stat.S_IMODE(path.stat().st_mode) for path in (out, *out.iterdir())} == modes


@pytest.mark.skipif(IS_WINDOWS, reason="Windows has no modes")
@pytest.mark.parametrize("change", ["closed folder", "moved text", "friend"])
def test_text_that_is_not_known_to_be_public_is_private(public_text, change):
    found, text = public_text
    assert not is_private_model(found)
    if change == "closed folder":
        text.parent.chmod(0o750)
    elif change == "moved text":
        text.unlink()
    else:
        found.states[:] = [dataclasses.replace(one, credit={"me": 9, "ada": 9}) for one in found.states]
    assert is_private_model(found)

"""Paths from the network with drives, shares, backslashes and reserved names."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from pydantic import TypeAdapter, ValidationError

from swarm.config import DataConfig, ModelConfig, RunConfig, SourceConfig, run_from_json
from swarm.data.files.local_files import FilesBelow
from swarm.data.sources.hub import check_leads_to_hub
from swarm.data.text.tokenizer import tokenizer_source
from swarm.errors import ConfigError
from swarm.host import remote_paths
from swarm.model.weights.weight_files import read_index
from swarm.store.model_offer import SnapshotFileName
from tests.systems import posix_only

SHARES = [r"\\host\share\x", "//host/share/x", r"\\?\C:\x", r"\??\UNC\host\share"]
ELSEWHERE = ["C:/x", r"c:\x", "C:x", r"\x", r"a\..\..\x", "../x", "/x", *SHARES]
RESERVED = ["nul", "CON.txt", "aux .tar.gz", "com1.json", "LPT\xb9", "conout$", "name:stream", "name.", ".. "]
RUN = RunConfig("test", ModelConfig(source="owner/model"), DataConfig(stdlib=True))


@pytest.mark.parametrize("path", ELSEWHERE)
def test_a_run_cannot_name_a_local_model_or_data_set(path):
    with pytest.raises(ConfigError, match="names a folder"):
        run_from_json(json.dumps({"name": "test", "model": {"source": path}, "data": {"stdlib": True}}).encode())
    for source in (SourceConfig(hub=path), SourceConfig(hub="owner/data", files=[path])):
        with pytest.raises(ConfigError, match="not on the hub"):
            check_leads_to_hub(source)


@pytest.mark.parametrize("name", [*ELSEWHERE, *RESERVED, "..", ""])
def test_an_index_of_weights_and_a_snapshot_name_only_ordinary_files(tmp_path, name):
    (tmp_path / "index").write_text(json.dumps({"weight_map": {"tensor": name}}))
    with pytest.raises(ConfigError, match="not an index"):
        read_index(tmp_path / "index")
    with pytest.raises(ValidationError):
        TypeAdapter(SnapshotFileName).validate_python(f"state/{name.lower()}")


def test_similar_names_are_allowed():
    assert all(map(remote_paths.is_file_name, ["config.json", "null", "com10", "model-00001-of-00002.safetensors"]))
    check_leads_to_hub(
        SourceConfig(hub="owner/data", files=[f"{'cons' if remote_paths.IS_WINDOWS else 'con'}/train..*.parquet"])
    )


@pytest.mark.parametrize(
    "pattern",
    [
        r"C:\Users\ada\*.txt",
        r"\\host\share\a\*.txt",
        r"~\..\*.txt",
        pytest.param("/a/aux.txt", marks=posix_only("files with this name")),
    ],
)
def test_the_files_of_a_run_are_found_in_the_folder_that_the_user_names(tmp_path, pattern):
    file = tmp_path / ("text.txt" if "*" in pattern else "aux.txt")
    file.write_text("text")
    files = FilesBelow(replace(RUN, data=DataConfig(files=[pattern])), tmp_path)
    assert [path for _, path in files.find([pattern])] == [file]


@pytest.mark.parametrize("name", [*RESERVED, "D:x"])
def test_windows_refuses_a_pattern_with_a_reserved_name(monkeypatch, name):
    monkeypatch.setattr(remote_paths, "IS_WINDOWS", True)
    with pytest.raises(ConfigError, match="cannot be read here"):
        remote_paths.names_below_root(f"texts/{name}/*.txt")


@pytest.mark.parametrize("path", [*SHARES, "./com1"])
def test_windows_does_not_look_for_a_tokenizer_on_a_share_or_a_device(monkeypatch, path):
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match="no tokenizer folder"):
        patch.setattr(remote_paths, "IS_WINDOWS", True)
        patch.setattr(Path, "is_dir", lambda self: pytest.fail(f"looked for {self}"))
        tokenizer_source(replace(RUN, tokenizer=path), None)

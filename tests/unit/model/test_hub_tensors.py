"""A hub on loopback, and a newcomer who holds one block of four: it downloads that block's bytes, and only once."""

from __future__ import annotations

import dataclasses
import hashlib
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import huggingface_hub.constants
import pytest
import torch

from swarm.config import LoraConfig
from swarm.errors import ConfigError
from swarm.model import hub_tensors
from swarm.model.hub_tensors import open_large
from swarm.model.model_builder import build_model
from swarm.model.safetensors_reader import ONE, SafetensorsCheckpoint, check_has_safetensors, read_stored
from swarm.model.stage_builder import build_stage
from swarm.train.holding.held_model import build_held_model
from tests.unit.model.parts_support import assert_part_of, run_with, trained

COMMIT = "0123456789abcdef0123456789abcdef01234567"


class Hub(ThreadingHTTPServer):
    """Sends the files of one folder, as the model somebody/something."""

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), Page)
        self.folder, self.ranges, self.sends_ranges = folder, list[int](), True


class Page(BaseHTTPRequestHandler):
    server: Hub

    def do_HEAD(self) -> None:
        path = self.server.folder / self.path.rpartition("/")[2]
        content = path.read_bytes() if path.is_file() else b""
        self.send_response(200 if path.is_file() else 404)
        self.send_header("X-Repo-Commit", COMMIT)
        if not path.is_file():
            self.send_header("X-Error-Code", "EntryNotFound")
        self.send_header("ETag", hashlib.sha1(content).hexdigest())
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()

    def do_GET(self) -> None:
        path = self.server.folder / self.path.rpartition("/")[2]
        wanted = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        content = path.read_bytes() if path.is_file() else b""
        if wanted is None or not content or not self.server.sends_ranges:
            self.do_HEAD()
            self.wfile.write(content)
            return
        part = content[int(wanted[1]) : int(wanted[2]) + 1]
        self.server.ranges.append(len(part))
        self.send_response(206)
        self.send_header("Content-Range", f"bytes {wanted[1]}-{wanted[2]}/{len(content)}")
        self.send_header("Content-Length", str(len(part)))
        self.end_headers()
        self.wfile.write(part)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    trained("llama").save_pretrained(tmp_path / "original")
    server = Hub(tmp_path / "original")
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    address = f"http://127.0.0.1:{server.server_port}"
    monkeypatch.setattr(huggingface_hub.constants, "ENDPOINT", address)
    monkeypatch.setattr(
        huggingface_hub.constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}"
    )
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.utils._cache_assets.HF_ASSETS_CACHE", str(tmp_path / "assets"))
    monkeypatch.setattr(hub_tensors, "WHOLE_BYTES", 1000)
    monkeypatch.setattr(hub_tensors, "REQUEST_BYTES", 700)
    yield server
    server.shutdown()
    thread.join()
    server.server_close()


def test_a_newcomer_downloads_the_blocks_that_it_holds(hub: Hub, tmp_path: Path) -> None:
    run = run_with(source="somebody/something")
    whole = build_model(run_with(source=tmp_path / "original"))
    stage = build_stage(run, (1, 2))
    assert_part_of(stage, whole)
    held = sum(4 * parameter.numel() for _, parameter in stage.held())
    header = int.from_bytes((hub.folder / ONE).read_bytes()[:8], "little")
    assert sum(hub.ranges) == held + header + 8 + 8, "the size, the header and its length, and what it holds"
    assert max(hub.ranges[3:]) <= 700, "in small requests"
    hub.ranges.clear()
    assert_part_of(build_stage(run, (1, 2)), whole)
    assert hub.ranges == [], "a restart downloads nothing"
    assert not list((tmp_path / "cache").rglob(ONE)), "the whole file never came"


def test_file_without_range_support_is_downloaded_whole(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.sends_ranges = False
    assert open_large("somebody/something", ONE) is None
    hub.sends_ranges = True
    monkeypatch.setattr(hub_tensors, "WHOLE_BYTES", 10**9)
    assert open_large("somebody/something", ONE) is None, "too small to be worth it"
    assert open_large("somebody/something", "model-00001-of-00002.safetensors") is None


def test_a_lost_connection_says_so(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    file = open_large("somebody/something", ONE)
    assert file is not None and "model.norm.weight" in list(file.keys())
    (hub.folder / ONE).write_bytes((hub.folder / ONE).read_bytes()[:2000])
    with pytest.raises(OSError, match="the hub sent"):
        file.get_tensor("model.norm.weight")


def test_a_model_with_other_weights_is_refused_before_the_run_is_published(hub: Hub) -> None:
    check_has_safetensors("somebody/something", revision=None)
    torch.save({}, hub.folder / "pytorch_model.bin")
    (hub.folder / ONE).unlink()
    with pytest.raises(ConfigError, match="not in safetensors") as caught:
        check_has_safetensors("somebody/something", revision=None)
    assert "convert it" in caught.value.do and "refs/pr/40" in caught.value.do


def test_some_rows_of_a_tensor_are_downloaded_alone(hub: Hub) -> None:
    key = "model.embed_tokens.weight"
    rows = read_stored(SafetensorsCheckpoint("somebody/something"), key, slice(250, 254))
    assert torch.equal(rows, read_stored(SafetensorsCheckpoint(str(hub.folder)), key)[250:254])
    assert hub.ranges[3:] == [4 * 16 * 4]


@pytest.mark.parametrize("has_parts", [False, True])
def test_a_peer_with_the_whole_model_fills_the_common_cache(hub: Hub, tmp_path: Path, has_parts: bool) -> None:
    run = dataclasses.replace(run_with(source="somebody/something"), fragments=2)
    run = dataclasses.replace(run, model=dataclasses.replace(run.model, lora=LoraConfig(base="bf16")))
    for part in [(0, 1), (1, 2)] * has_parts:
        build_held_model(run, part=part)
    hub.ranges.clear()
    build_held_model(run)
    assert len(hub.ranges) <= 3, "only the header is read in ranges"
    assert bool(list((tmp_path / "cache").rglob(ONE))) != has_parts, "what it has in parts is not downloaded again"

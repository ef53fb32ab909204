"""Downloads from a hub on loopback: a peer fetches only what it holds, and only once, also over a bad connection."""

import dataclasses
import hashlib
import re
import shutil
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import huggingface_hub.constants
import pytest
import torch

from swarm.config import LoraConfig
from swarm.errors import ConfigError, DiskFull, NetworkError
from swarm.host.hub import download_progress
from swarm.model.model_builder import build_model
from swarm.model.stage_builder import build_stage
from swarm.model.weights import hub_download, hub_tensors
from swarm.model.weights.hub_tensors import open_large
from swarm.model.weights.safetensors_reader import (
    ONE,
    SafetensorsCheckpoint,
    check_has_safetensors,
    download_weights,
    read_stored,
)
from swarm.train.held_model import build_held_model
from tests.unit.model.parts_support import assert_part_of, run_with, trained

COMMIT = "0123456789abcdef0123456789abcdef01234567"


class Hub(ThreadingHTTPServer):
    """Sends the files of one folder, as the model somebody/something."""

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), Page)
        self.folder, self.ranges, self.sends_ranges = folder, list[int](), True
        self.remaining_bytes = self.bytes_per_connection = 10**9
        """connections break beyond these"""
        self.waits: list[float] = []


class Page(BaseHTTPRequestHandler):
    server: Hub

    def do_HEAD(self) -> None:
        path = self.server.folder / self.path.rpartition("/")[2]
        content = path.read_bytes() if path.is_file() else b""
        self.send_response(200 if path.is_file() else 404)
        self.send_header("X-Repo-Commit", COMMIT)
        if not path.is_file():
            self.send_header("X-Error-Code", "EntryNotFound")
        self.send_header("ETag", hashlib.sha256(content).hexdigest())
        if path.suffix == ".safetensors":
            self.send_header("Location", f"/storage/{path.name}")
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
        sent = part[: min(self.server.remaining_bytes, self.server.bytes_per_connection)]
        self.server.remaining_bytes -= len(sent)
        self.server.ranges.append(len(sent))
        self.send_response(206)
        self.send_header("Content-Range", f"bytes {wanted[1]}-{wanted[2]}/{len(content)}")
        self.send_header("Content-Length", str(len(part)))
        self.end_headers()
        self.wfile.write(sent)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    trained("llama").save_pretrained(tmp_path / "original")
    server = Hub(tmp_path / "original")
    thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    address = f"http://127.0.0.1:{server.server_port}"
    monkeypatch.setattr(huggingface_hub.constants, "ENDPOINT", address)
    monkeypatch.setattr(
        huggingface_hub.constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}"
    )
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.utils._cache_assets.HF_ASSETS_CACHE", str(tmp_path / "assets"))
    monkeypatch.setattr("transformers.utils.hub._hf_api", None, raising=False)  # keeps its first address
    monkeypatch.setattr(hub_tensors, "WHOLE_BYTES", 1000)
    monkeypatch.setattr(
        "swarm.model.weights.hub_download.time", SimpleNamespace(sleep=server.waits.append, monotonic=float)
    )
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
    with pytest.raises(NetworkError, match="the hub sent"):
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


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("has_parts", [False, True])
def test_a_peer_with_the_whole_model_fills_the_common_cache(hub: Hub, tmp_path: Path, has_parts: bool) -> None:
    run = dataclasses.replace(run_with(source="somebody/something"), fragments=2)
    run = dataclasses.replace(run, model=dataclasses.replace(run.model, lora=LoraConfig(base="bf16")))
    for part in [(0, 1), (1, 2)] * has_parts:
        build_held_model(run, part=part)
    hub.ranges.clear()
    build_held_model(run)
    assert len(hub.ranges) == (0 if has_parts else 4), "three requests for the header, and one for the file"
    assert bool(list((tmp_path / "cache").rglob(ONE))) != has_parts, "what it has in parts is not downloaded again"


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("kind", ["all weights", "shards", "adapters", "tensors", "small file"])
def test_a_download_that_is_cut_at_90_percent_resumes(hub: Hub, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    run, whole = run_with(source="somebody/something"), build_model(run_with(source=hub.folder))
    if kind == "shards":
        (hub.folder / ONE).unlink()
        whole.save_pretrained(hub.folder, max_shard_size="30KB")
    if kind == "adapters":
        run = dataclasses.replace(run, model=dataclasses.replace(run.model, lora=LoraConfig(base="fp32")))
        open_large("somebody/something", ONE)  # the header is a large share of so small a file
    if kind == "small file":
        monkeypatch.setattr(hub_tensors, "WHOLE_BYTES", 10**9)

    def load():
        return (build_stage(run, (0, 4)) if kind in ("tensors", "small file") else build_held_model(run)).model

    size = sum(file.stat().st_size for file in hub.folder.glob("*.safetensors"))
    hub.remaining_bytes = size * 9 // 10
    with pytest.raises(NetworkError, match="resumes the download"):
        load()
    hub.remaining_bytes, hub.ranges, tokens = size, [], torch.arange(8)[None]
    torch.testing.assert_close(load()(input_ids=tokens).logits, whole(input_ids=tokens).logits)
    assert sum(hub.ranges) / size == pytest.approx(0.1, abs=0.001)


def cut_download(hub: Hub, tmp_path: Path) -> Path:
    hub.remaining_bytes = 5000
    with pytest.raises(NetworkError):
        download_weights("somebody/something")
    hub.remaining_bytes = 10**9
    return next((tmp_path / "cache").rglob("*.incomplete"))


@pytest.mark.parametrize("sends_ranges", [True, False])
def test_a_download_completes_over_breaking_connections_or_without_ranges(
    hub: Hub, tmp_path: Path, sends_ranges: bool
) -> None:
    cut_download(hub, tmp_path)
    hub.bytes_per_connection, hub.sends_ranges = 7000, sends_ranges
    download_weights("somebody/something")
    assert next((tmp_path / "cache").rglob(ONE)).read_bytes() == (hub.folder / ONE).read_bytes()
    assert not huggingface_hub.scan_cache_dir(tmp_path / "cache").warnings


@pytest.mark.parametrize("size", [5000, 10**6])
def test_a_damaged_partial_file_never_enters_the_cache(hub: Hub, tmp_path: Path, size: int) -> None:
    partial = cut_download(hub, tmp_path)
    partial.write_bytes(bytes(size))
    with pytest.raises(NetworkError, match="damaged"):
        download_weights("somebody/something")
    assert not list(partial.parent.iterdir())


@pytest.mark.parametrize("written, received", [(b"header__" + bytes(5), 5), (b"header" + bytes(7), 0), (b"hea", 0)])
def test_a_partial_tensor_with_another_header_is_not_continued(tmp_path, written, received):
    download = hub_download.HubDownload("", 0, 20, tmp_path / "tensor", tmp_path / "lock", b"header__")
    download.partial.write_bytes(written)
    assert download.received_bytes() == received


@pytest.mark.slow_repeats
@pytest.mark.parametrize("method", ["do_HEAD", "do_GET"])
@pytest.mark.parametrize("status", [503, None])
def test_a_download_outlasts_an_outage_of_minutes(hub, tmp_path, monkeypatch, capsys, method, status):
    huggingface_hub.hf_hub_download("somebody/something", "config.json")
    hub.bytes_per_connection = 7000
    answer = getattr(Page, method)

    def unreliable(page):
        if sum(hub.waits) >= 300 or (method == "do_GET" and not hub.ranges):
            answer(page)
        elif status:
            page.send_error(status)

    monkeypatch.setattr(Page, method, unreliable)
    download_weights("somebody/something")
    content = (hub.folder / ONE).read_bytes()
    assert next((tmp_path / "cache").rglob(ONE)).read_bytes() == content and sum(hub.ranges) == len(content)
    assert capsys.readouterr().err.count("keeps trying") == 1


def test_the_disk_is_checked_before_a_download(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    with pytest.raises(DiskFull, match="HF_HOME"):
        download_weights("somebody/something")
    assert not hub.ranges


def test_a_stalled_download_reports_what_it_has(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cut_download(hub, tmp_path)
    reports, has_reported, answer = [], threading.Event(), Page.do_GET
    monkeypatch.setattr(download_progress, "FIRST_REPORT_S", 0.0)
    monkeypatch.setattr(Page, "do_GET", lambda page: has_reported.wait(60) and answer(page))
    with download_progress.redirect_download_progress(lambda text: reports.append(text) or has_reported.set()):
        download_weights("somebody/something")
    assert re.fullmatch(r"somebody/something: 5(\.0+)? kB of [\d.]+ kB", reports[0]) and reports[-1] == ""

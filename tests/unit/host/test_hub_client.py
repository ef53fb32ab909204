"""A model in the cache loads whatever the hub or the proxy does."""

import contextlib
import select
import socket
import socketserver
import threading

import huggingface_hub
import pytest
from transformers import AutoConfig, AutoTokenizer

from swarm.data.text.tokenizer import byte_tokenizer
from swarm.host.hub import hub_client
from swarm.host.hub.hub_answer import find_hub_answer
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, download_weights
from tests import hub_support
from tests.unit.model.parts_support import trained

MODEL = "some/model"


def load():
    AutoConfig.from_pretrained(MODEL)
    assert len(AutoTokenizer.from_pretrained(MODEL)) == 257
    download_weights(MODEL)
    assert "model.norm.weight" in SafetensorsCheckpoint(MODEL).file_of


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """With a sharded model that an earlier process has downloaded."""
    with hub_support.small_hub(tmp_path, monkeypatch) as server:
        trained("llama").save_pretrained(server.add("models", MODEL), max_shard_size="30KB")
        byte_tokenizer().save_pretrained(server.add("models", MODEL))
        load()
        server.asked.clear()
        hub_client._state_of.cache_clear()
        huggingface_hub.close_session()
        yield server
    huggingface_hub.close_session()


def test_windows_without_links_stores_each_file_once(tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.host.system.IS_WINDOWS", True)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_DISABLE_SYMLINKS", True)
    with hub_support.small_hub(tmp_path, monkeypatch) as server:
        trained("llama").save_pretrained(server.add("models", MODEL), max_shard_size="30KB")
        download_weights(MODEL)
        assert "model.norm.weight" in SafetensorsCheckpoint(MODEL).file_of
    huggingface_hub.close_session()
    assert list(tmp_path.glob("cache/*/snapshots/*/*.safetensors")) and not list(tmp_path.glob("cache/*/blobs/*"))


@pytest.mark.slow_repeats
@pytest.mark.parametrize("status", [503, 429])
def test_a_failing_hub_is_asked_once(hub, capsys, status):
    hub.answers[MODEL] = (status, {})
    load()
    assert len(hub.asked) == 1 and not hub.waits and capsys.readouterr().err.count("cached co") == 1
    with pytest.raises(OSError) as caught:
        huggingface_hub.hf_hub_download(MODEL, "unknown.json")
    assert str(status) in find_hub_answer(caught.value).why


def test_a_silent_hub_is_asked_once(hub, monkeypatch):
    monkeypatch.setattr(hub_client, "CACHED_TIMEOUT_S", 0.1)
    monkeypatch.setattr(hub.RequestHandlerClass, "do_GET", lambda page: hub.asked.append(page.path))
    load()
    assert len(hub.asked) <= 1 and not hub.waits


def test_a_timeout_of_years_is_accepted(hub, monkeypatch):
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_ETAG_TIMEOUT", 1_500_000_000)
    (hub.add("models", "other/model") / "LICENSE").write_text("free")
    assert huggingface_hub.hf_hub_download("other/model", "LICENSE")


def test_missing_weights_are_downloaded_after_a_failure(hub, tmp_path):
    hub.answers[MODEL] = (503, {})
    AutoConfig.from_pretrained(MODEL)
    hub.answers.clear()
    shard = next((tmp_path / "cache").glob("*/snapshots/*/*.safetensors"))
    shard.resolve().unlink()
    shard.unlink(missing_ok=True)  # on Windows, it was no link
    load()
    assert shard.is_file()


def test_a_stored_run_asks_only_for_what_the_cache_does_not_know(hub):
    (hub.add("models", MODEL) / "LICENSE").write_text("free")
    with hub_client.prefer_cache():
        load()
        assert not hub.asked
        assert huggingface_hub.hf_hub_download(MODEL, "LICENSE")


def test_a_file_that_a_mirror_lacks_is_not_requested_again(hub):
    hub.answers[MODEL] = (404, {})
    for _ in range(2):
        with hub_client.prefer_cache(), pytest.raises(OSError):
            huggingface_hub.hf_hub_download(MODEL, "absent.json")
    assert len(hub.asked) == 1


def test_a_stored_run_does_not_wait_for_a_file_that_its_start_did_without(hub):
    (hub.add("models", MODEL) / "spiece.model").write_text("pieces")
    hub.answers[MODEL] = (503, {})
    with pytest.raises(OSError):
        huggingface_hub.hf_hub_download(MODEL, "spiece.model")
    hub_client._state_of.cache_clear()
    with hub_client.prefer_cache(), pytest.raises(OSError):
        huggingface_hub.hf_hub_download(MODEL, "spiece.model")
    assert len(hub.asked) == 1
    hub.answers.clear()
    assert huggingface_hub.hf_hub_download(MODEL, "spiece.model"), "the next start asks again"


class Socks(socketserver.BaseRequestHandler):
    def handle(self):
        for answer in (b"\5\0", b"\5\0\0\1" + bytes(6)):
            self.request.recv(1024)
            self.request.sendall(answer)
        self.server.was_used = True
        with socket.create_connection(self.server.hub) as hub, contextlib.suppress(OSError):
            other = {hub: self.request, self.request: hub}
            while data := (ready := select.select(other, [], [])[0][0]).recv(65536):
                other[ready].sendall(data)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("scheme, is_usable", [("socks", True), ("socks5h", True), ("socks4", False)])
def test_a_socks_proxy_is_used_and_never_bypassed(hub, monkeypatch, scheme, is_usable):
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Socks) as proxy:
        proxy.hub = hub.server_address
        proxy.was_used = False
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.setenv("http_proxy", f"{scheme}://127.0.0.1:{proxy.server_address[1]}")
        try:
            load()
        finally:
            huggingface_hub.close_session()
            proxy.shutdown()
    assert proxy.was_used == bool(hub.asked) == is_usable

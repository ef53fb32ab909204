"""Points the Hugging Face libraries of a test at a small hub on loopback."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from simulators.hub import SmallHub


@contextmanager
def small_hub(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SmallHub]:
    """A hub that the libraries of this process ask in place of huggingface.co. They do not wait before they ask it
    again, and keep what they download below `folder`."""
    import datasets
    from huggingface_hub import constants

    before = threading.enumerate()
    server = SmallHub(folder / "hub")
    thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    files = server.address + "/{repo_id}/resolve/{revision}/{filename}"
    monkeypatch.setattr(constants, "ENDPOINT", server.address)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", files)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(folder / "cache"))
    monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(folder / "token"))
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", True)
    monkeypatch.setattr(datasets.config, "HF_ENDPOINT", server.address)
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", folder / "datasets")
    monkeypatch.setattr(datasets.config, "USE_PARQUET_EXPORT", False)  # it asks a server of another name
    monkeypatch.setattr("transformers.utils.hub._hf_api", None, raising=False)  # keeps its first address
    monkeypatch.setattr("huggingface_hub.utils._http.time", SimpleNamespace(sleep=server.waits.append))
    monkeypatch.setattr(
        "swarm.model.weights.hub_download.time", SimpleNamespace(sleep=server.waits.append, monotonic=float)
    )
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    monkeypatch.delenv("HF_TOKEN", raising=False)
    yield server
    for reader in threading.enumerate():
        if reader.name.startswith("text-") and reader not in before:
            reader.join(60)  # a stopped source still reads its chunk to the end
    server.shutdown()
    thread.join()
    server.server_close()

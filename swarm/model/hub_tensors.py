"""Reads single tensors of a large safetensors file on the hub, for a peer that holds a part of the model.

The file's header gives the offset of each tensor (https://huggingface.co/docs/safetensors/index), and the hub serves
byte ranges. Downloaded tensors are kept in the hub's assets cache (~/.cache/huggingface/assets/swarm), each as a small
safetensors file of its own.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import huggingface_hub.utils
import torch
from huggingface_hub import cached_assets_path, hf_hub_download, hf_hub_url, try_to_load_from_cache
from safetensors import safe_open
from safetensors.torch import load

from swarm.errors import one_line

_http: Any = huggingface_hub.utils  # it exports its functions in a way that type checkers do not see

WHOLE_BYTES = 500_000_000
"""Smaller files are downloaded whole, into the cache that all programs share."""
REQUEST_BYTES = 64_000_000
"""Size of one request, which bounds the cost of a lost connection."""
MAX_TENSOR_TABLE_BYTES = 100_000_000
"""The limit of the safetensors format."""
TIMEOUT_S = 60.0
HEADER, TENSOR = "header.json", "tensor"


class HubFile:
    """A safetensors file on the hub, with the subset of the `safetensors.safe_open` interface that is needed here."""

    def __init__(self, url: str, folder: Path, header: dict[str, Any]) -> None:
        self._url, self._folder, self._header = url, folder, header

    def __enter__(self) -> HubFile:
        return self

    def __exit__(self, *_: object) -> None:
        return None

    def keys(self) -> list[str]:
        return list(self._header["tensors"])

    def get_tensor(self, name: str) -> torch.Tensor:
        """Raises OSError if the hub cannot be reached."""
        entry = self._header["tensors"][name]
        start, end = entry["data_offsets"]
        path = self._folder / f"{start}-{end}.safetensors"
        if not path.is_file():
            alone = json.dumps({TENSOR: {**entry, "data_offsets": [0, end - start]}}).encode()
            fresh = path.with_suffix(f".{os.getpid()}")
            with fresh.open("wb") as file:
                file.write(len(alone).to_bytes(8, "little") + alone)
                for at in range(start, end, REQUEST_BYTES):
                    offset = self._header["begin"]
                    file.write(_fetch(self._url, offset + at, offset + min(at + REQUEST_BYTES, end)))
            fresh.replace(path)
        with safe_open(path, framework="pt", device="cpu", backend="pread") as file:
            tensor: torch.Tensor = file.get_tensor(TENSOR)
        return tensor

    def is_mostly_cached(self) -> bool:
        size = max((entry["data_offsets"][1] for entry in self._header["tensors"].values()), default=0)
        return bool(2 * sum(file.stat().st_size for file in self._folder.glob("*.safetensors")) > size)

    def get_slice(self, name: str) -> _Rows:
        return _Rows(self._url, self._header["begin"], self._header["tensors"][name])


class _Rows:
    """Slices of a tensor's rows, which are fetched on every access and not cached."""

    def __init__(self, url: str, begin: int, entry: dict[str, Any]) -> None:
        self._url, self._begin, self._entry = url, begin, entry

    def get_shape(self) -> list[int]:
        return list(self._entry["shape"])

    def __getitem__(self, rows: slice) -> torch.Tensor:
        (start, end), (count, *rest) = self._entry["data_offsets"], self._entry["shape"]
        first, last, _ = rows.indices(count)
        at, row_bytes = self._begin + start, (end - start) // count
        content = _fetch(self._url, at + first * row_bytes, at + last * row_bytes)
        entry = {**self._entry, "shape": [last - first, *rest], "data_offsets": [0, len(content)]}
        header = json.dumps({TENSOR: entry}).encode()
        return load(len(header).to_bytes(8, "little") + header + content)[TENSOR]


def open_large(source: str, name: str, *, revision: str | None = None) -> HubFile | None:
    """Open the safetensors file `name` of the hub id `source`. None if it should be read whole: it is small or already
    cached, or the hub has no such file, cannot be reached, or does not serve ranges."""
    try:
        # the config is in the cache, so the commit is known without a connection too
        commit = Path(hf_hub_download(source, "config.json", revision=revision)).parent.name
        if isinstance(try_to_load_from_cache(source, name, revision=commit), str):
            return None
        url = hf_hub_url(source, name, revision=commit)
        folder = cached_assets_path("swarm", namespace=source, subfolder=f"{commit}/{name}")
        if not (folder / HEADER).is_file():
            size = _size(url)
            if size is None or size <= WHOLE_BYTES:
                return None
            fresh = folder / f"{HEADER}.{os.getpid()}"
            fresh.write_text(json.dumps(_read_header(url)), encoding="utf-8")
            fresh.replace(folder / HEADER)
        return HubFile(url, folder, json.loads((folder / HEADER).read_text(encoding="utf-8")))
    except (OSError, ValueError):
        return None


def _read_header(url: str) -> dict[str, Any]:
    length = int.from_bytes(_fetch(url, 0, 8), "little")
    if length > MAX_TENSOR_TABLE_BYTES:
        raise ValueError("not a safetensors file")
    tensors = json.loads(_fetch(url, 8, 8 + length))
    tensors.pop("__metadata__", None)
    return {"begin": 8 + length, "tensors": tensors}


def _size(url: str) -> int | None:
    """Bytes in the file; None if the server does not send ranges."""
    try:
        headers = _headers(0, 8)
        with _http.http_stream_backoff("GET", url, headers=headers, timeout=TIMEOUT_S, max_retries=1) as response:
            _http.hf_raise_for_status(response)
            total = response.headers.get("Content-Range", "").rpartition("/")[2]
            return int(total) if response.status_code == 206 and total.isdigit() else None
    except Exception as error:  # which classes a lost connection raises depends on the version of the library
        raise OSError(one_line(error)) from None


def _fetch(url: str, start: int, end: int) -> bytes:
    try:
        response = _http.http_backoff("GET", url, headers=_headers(start, end), timeout=TIMEOUT_S)
        _http.hf_raise_for_status(response)
        content = bytes(response.content)
    except Exception as error:
        raise OSError(one_line(error)) from None
    if len(content) != end - start:
        raise OSError(f"the hub sent {len(content):,} bytes instead of {end - start:,}")
    return content


def _headers(start: int, end: int) -> dict[str, str]:
    return {**_http.build_hf_headers(), "Range": f"bytes={start}-{end - 1}"}

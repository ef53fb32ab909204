"""Reads single tensors of a large safetensors file on the hub, for a peer that holds a part of the model.

The file's header gives the offset of each tensor (https://huggingface.co/docs/safetensors/index), and the hub serves
byte ranges. Downloaded tensors are kept in the hub's assets cache (~/.cache/huggingface/assets/swarm), each as a small
safetensors file of its own.
"""

import json
import os
import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import cached_assets_path, hf_hub_download, hf_hub_url, try_to_load_from_cache
from safetensors import safe_open
from safetensors.torch import load

from swarm.host.files import replace_path
from swarm.host.safetensors_header import LENGTH_BYTES, Header, TensorEntry, encode_header, header_length
from swarm.model.weights.hub_download import HubDownload, download_all, request_range, stream_range, with_retries
from swarm.model.weights.stored_tensor import StoredTensor, float_tensors
from swarm.units import format_layers

WHOLE_BYTES = 500_000_000
"""Smaller files are downloaded whole, into the cache that all programs share."""
HEADER, TENSOR = "header.json", "tensor"


class HubTensorFile:
    """A safetensors file on the hub, with the subset of the `safetensors.safe_open` interface that is needed here.

    `header` is from `_fetch_header`. Raises ValueError."""

    def __init__(self, url: str, folder: Path, header: dict[str, Any]) -> None:
        self._url = url
        self._folder = folder
        self._begin: int = header["begin"]
        self._tensors = Header.parse(header["tensors"], self._begin).tensors

    def __enter__(self) -> HubTensorFile:
        return self

    def __exit__(self, *_: object) -> None:
        return None

    def keys(self) -> list[str]:
        return list(self._tensors)

    def download(self, names: Collection[str]) -> None:
        """Fetch those of these tensors that are not cached. Raises SwarmError."""
        layers = {int(match[1]) for name in names if (match := re.search(r"\.(\d+)\.", name))}
        downloads = [self._download_of(name) for name in self.keys() if name in names]
        download_all(f"{format_layers(layers) if layers else 'a part'} of the model", downloads)

    def _download_of(self, name: str) -> HubDownload:
        dtype, shape, span = self._tensors[name]
        path = self._folder / f"{span.start - self._begin}-{span.stop - self._begin}.safetensors"
        prefix = encode_header([(TENSOR, dtype, shape, len(span))])
        return HubDownload(self._url, span.start, span.stop, path, path.with_suffix(".lock"), prefix)

    def get_tensor(self, name: str) -> torch.Tensor:
        """Read a tensor, after downloading it if necessary. Raises SwarmError if it cannot be downloaded."""
        self.download([name])
        path = self._download_of(name).path
        with safe_open(path, framework="pt", device="cpu", backend="pread") as file:
            tensor: torch.Tensor = file.get_tensor(TENSOR)
        return tensor

    def locate(self, names: Collection[str]) -> dict[str, StoredTensor]:
        """Download these tensors, and return the floating-point ones. Raises SwarmError and OSError."""
        self.download(names)
        paths = {name: self._download_of(name).path for name in self.keys() if name in names}
        return {name: tensor for name, path in paths.items() for tensor in float_tensors(path).values()}

    def is_mostly_cached(self) -> bool:
        size = sum(len(entry.span) for entry in self._tensors.values())
        return bool(2 * sum(file.stat().st_size for file in self._folder.glob("*.safetensors")) > size)

    def get_slice(self, name: str) -> _RemoteRows:
        return _RemoteRows(self._url, self._tensors[name])


class _RemoteRows:
    """Slices of a tensor's rows, which are fetched on every access and not cached."""

    def __init__(self, url: str, entry: TensorEntry) -> None:
        self._url = url
        self._entry = entry

    def get_shape(self) -> list[int]:
        return list(self._entry.shape)

    def __getitem__(self, rows: slice) -> torch.Tensor:
        dtype, (count, *rest), span = self._entry
        first, last, _ = rows.indices(count)
        row_bytes = len(span) // count
        content = _fetch(self._url, span.start + first * row_bytes, span.start + last * row_bytes)
        return load(encode_header([(TENSOR, dtype, (last - first, *rest), len(content))]) + content)[TENSOR]


def open_large(source: str, name: str, *, revision: str | None = None) -> HubTensorFile | None:
    """Open the safetensors file `name` of the hub id `source`. None if it should be read whole: it is small or already
    cached, or the hub has no such file, cannot be reached, or does not serve ranges."""
    try:
        # the config is in the cache, so the commit is known without a connection too
        commit = Path(hf_hub_download(source, "config.json", revision=revision)).parent.name
        if try_to_load_from_cache(source, name, revision=commit) is not None:
            return None
        url = hf_hub_url(source, name, revision=commit)
        folder = cached_assets_path("swarm", namespace=source, subfolder=f"{commit}/{name}")
        if not (folder / HEADER).is_file():
            size = with_retries(lambda: _size(url))
            if size is None or size <= WHOLE_BYTES:
                return None
            fresh = folder / f"{HEADER}.{os.getpid()}"
            fresh.write_text(json.dumps(_fetch_header(url)), encoding="utf-8")
            replace_path(fresh, folder / HEADER)
        return HubTensorFile(url, folder, json.loads((folder / HEADER).read_text(encoding="utf-8")))
    except OSError, ValueError:
        return None


def _fetch_header(url: str) -> dict[str, Any]:
    begin = LENGTH_BYTES + header_length(_fetch(url, 0, LENGTH_BYTES))
    return {"begin": begin, "tensors": json.loads(_fetch(url, LENGTH_BYTES, begin))}


def _size(url: str) -> int | None:
    """Bytes in the file; None if the server does not send ranges."""
    with request_range(url, 0, 8) as response:
        total = response.headers.get("Content-Range", "").rpartition("/")[2]
        return int(total) if response.status_code == 206 and total.isdigit() else None


def _fetch(url: str, start: int, end: int) -> bytes:
    return b"".join(stream_range(url, start, end))

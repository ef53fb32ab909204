"""Writes the weights of a Hugging Face folder one tensor at a time.

The safetensors library needs all tensors of a file in memory at once. Here the headers are written first, from names,
shapes and types, and the values follow in any order.
"""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path

import torch

from swarm.host import operations
from swarm.host.safetensors_header import DTYPES, dtype_code, encode_header, read_header
from swarm.model.weights.weight_files import INDEX, ONE


class ShardWriter:
    """Writes model.safetensors or, above `max_shard_bytes`, model-00001-of-0000N.safetensors with an index. A tensor
    above that size gets a file of its own. All methods raise OSError.

    `layout`: name -> a tensor of that shape and type, usually on the meta device."""

    def __init__(self, folder: Path, layout: Mapping[str, torch.Tensor], *, max_shard_bytes: int) -> None:
        self._layout = layout
        self._unwritten: dict[str, tuple[Path, int]] = {}
        shards = _shards(layout, max_shard_bytes)
        for number, names in enumerate(shards, 1):
            file = ONE if len(shards) == 1 else f"model-{number:05d}-of-{len(shards):05d}.safetensors"
            self._write_header(folder / file, {name: layout[name] for name in names})
        if len(shards) > 1:
            index = {
                "metadata": {
                    "total_parameters": sum(tensor.numel() for tensor in layout.values()),
                    "total_size": sum(tensor.nbytes for tensor in layout.values()),
                },
                "weight_map": {name: path.name for name, (path, _) in self._unwritten.items()},
            }
            (folder / INDEX).write_text(json.dumps(index, indent=2, sort_keys=True) + "\n", encoding="utf-8")

    def write(self, tensors: Iterable[tuple[str, torch.Tensor]]) -> None:
        for name, tensor in tensors:
            assert tensor.shape == self._layout[name].shape, f"{name} does not match the layout"
            self.write_slices(name, [tensor])

    def write_slices(self, name: str, slices: Iterable[torch.Tensor]) -> None:
        """Write one tensor from consecutive slices of its flattened values."""
        like = self._layout[name]
        path, offset = self._unwritten.pop(name)
        with path.open("r+b") as file:
            file.seek(offset)
            for values in slices:
                assert values.dtype == like.dtype, f"{name} does not match the layout"
                file.write(values.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
                operations.advance(values.nbytes, operations.WRITTEN)
            assert file.tell() == offset + like.nbytes, f"{name} does not match the layout"

    def finish(self) -> None:
        assert not self._unwritten, f"{min(self._unwritten)} was not written"

    def _write_header(self, path: Path, shard: Mapping[str, torch.Tensor]) -> None:
        tensors = [(name, dtype_code(one.dtype), one.shape, one.nbytes) for name, one in shard.items()]
        tensors.sort(key=lambda tensor: (list(DTYPES).index(tensor[1]), tensor[0]))
        path.write_bytes(encode_header(tensors, {"format": "pt"}))
        self._unwritten |= {name: (path, entry.span.start) for name, entry in read_header(path).tensors.items()}


def _shards(layout: Mapping[str, torch.Tensor], max_bytes: int) -> list[list[str]]:
    shards: list[list[str]] = [[]]
    size = 0
    for name, tensor in layout.items():
        if shards[-1] and size + tensor.nbytes > max_bytes:
            shards.append([])
            size = 0
        shards[-1].append(name)
        size += tensor.nbytes
    return shards

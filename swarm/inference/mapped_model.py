"""Loads a model whose weights stay in their safetensors files, mapped read-only.

The system caches as much of them as it has room for, so the model may be larger than main memory. The safetensors
library maps files as writable, which Linux refuses for a file that is larger than main memory and swap together.
"""

import mmap
import warnings
from pathlib import Path
from typing import Any

import torch
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, AutoConfig, PreTrainedModel
from transformers.utils.hub import cached_file

from swarm.host.safetensors_header import read_header
from swarm.model.support.trial import find_structure
from swarm.model.weights.safetensors_reader import INDEX, ONE, read_index
from swarm.model.weights.stored_tensor import torch_dtype


def load_mapped(source: str, revision: str | None = None) -> PreTrainedModel | None:
    """The model of a folder or hub id. Writing to its matrices would crash the process, so this returns None unless the
    trial shows that it does not, and for other formats than plain safetensors. Raises as `from_pretrained` does."""
    config = AutoConfig.from_pretrained(source, revision=revision, trust_remote_code=False)
    if hasattr(config, "quantization_config"):
        return None
    structure = find_structure(config)
    if not (structure.keeps_loaded_weights and structure.takes_compact_tables):
        return None
    tensors = {name: tensor for file in _weight_files(source, revision) for name, tensor in _map_file(file).items()}
    family: Any = MODEL_FOR_CAUSAL_LM_MAPPING[type(config)]
    return family.from_pretrained(None, config=config, state_dict=tensors) if tensors else None


def _weight_files(source: str, revision: str | None) -> list[str]:
    if single := cached_file(source, ONE, revision=revision, _raise_exceptions_for_missing_entries=False):
        return [single]
    if not (index := cached_file(source, INDEX, revision=revision, _raise_exceptions_for_missing_entries=False)):
        return []
    return [str(cached_file(source, name, revision=revision)) for name in sorted(set(read_index(Path(index)).values()))]


def _map_file(path: str) -> dict[str, torch.Tensor]:
    header = read_header(Path(path))
    with open(path, "rb") as file:
        mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given buffer is not writable")
        data = torch.frombuffer(mapped, dtype=torch.uint8)
    tensors = {}
    for name, entry in header.tensors.items():
        if entry.span.stop > len(data):
            raise ValueError(f"{path} is incomplete")
        dtype = torch_dtype(entry)
        values = data[entry.span.start : entry.span.stop]
        if entry.span.start % dtype.itemsize or len(entry.shape) <= 1:
            values = values.clone()
        tensors[name] = values.view(dtype).view(entry.shape)
    return tensors

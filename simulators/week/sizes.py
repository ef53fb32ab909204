"""Runs of real sizes, and the substitutions by which one simulated value stands for many.

The numbers of parts and chunks, and all times and rates, remain those of the real run.
"""

import contextlib
import functools
import json
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch

from swarm.averaging.commits import result_fetcher, result_log
from swarm.averaging.round import part_checks
from swarm.averaging.seats import trainer_count
from swarm.averaging.state import global_state, policy, state_store, vectors
from swarm.averaging.state.control import ControlState
from swarm.cli.start import start_config
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.codec.seekable import PartShape, WirePart
from swarm.config import RunConfig
from swarm.host.blobs import Blob
from swarm.host.hardware.retention import Retention
from swarm.launch.from_model import run_from_model
from swarm.plan.needs import MachineMemory, costs_of, fewest_machines
from swarm.train.memory.memory_planner import planner_of

GPU_BYTES = 24 * 10**9
RUN_GPU_S = 2_400_000
"""A run takes four GPUs a week"""
SCALED_CONSTANTS = (
    (state_store, "ROUND_BUFFER_BYTES"),
    (global_state, "STATE_CHUNK_BYTES"),
    (policy, "MIN_PART_BLOCKS"),
    (policy, "MAX_PART_BLOCKS"),
    (result_fetcher, "SLOW_BYTES_PER_S"),
    (part_checks, "SLOWEST_BYTES_PER_S"),
    (trainer_count, "FEWEST_ROUND_BYTES"),
    (vectors, "SMALL_VALUES"),
)


@dataclass(frozen=True)
class ModelSize:
    """A Llama with a vocabulary of 32,000 tokens."""

    width: int
    inner_width: int
    layers: int
    tokens_per_s: int
    """Of an RTX 3090 at about 30 % of its peak"""
    main_bytes: int
    """The main memory of each peer"""
    scale: int


SIZES = {
    "124M": ModelSize(768, 2048, 12, tokens_per_s=30_000, main_bytes=16 * 10**9, scale=1024),
    "370M": ModelSize(1024, 2816, 26, tokens_per_s=10_000, main_bytes=16 * 10**9, scale=2048),
    "1B": ModelSize(2048, 5632, 20, tokens_per_s=3_500, main_bytes=32 * 10**9, scale=4096),
}


@dataclass(frozen=True)
class RealRun:
    size: ModelSize
    run: RunConfig
    fragment_values: Sequence[int]
    retention: Retention


@functools.cache
def real_run(size: ModelSize, total_tokens: int = 0) -> RealRun:
    """The settings and the memory plan of `swarm start MODEL TEXT --from-scratch`."""
    config = {
        "model_type": "llama",
        "hidden_size": size.width,
        "intermediate_size": size.inner_width,
        "num_hidden_layers": size.layers,
        "num_attention_heads": size.width // 64,
        "num_key_value_heads": 4,
        "vocab_size": 32_000,
        "max_position_embeddings": 2048,
    }
    with tempfile.TemporaryDirectory() as folder:
        model = Path(folder, "model")
        model.mkdir()
        (model / "config.json").write_text(json.dumps(config), encoding="utf-8")
        text = Path(folder, "text.jsonl")
        rows = [json.dumps({"text": f"This is document {number}. " * 30}) for number in range(200)]
        text.write_text("\n".join(rows), encoding="utf-8")
        options = [str(model), str(text), "--from-scratch", "--share-text", f"--home={folder}/home"]
        settings = ["--set=tokenizer=bytes", f"--set=total_tokens={total_tokens or RUN_GPU_S * size.tokens_per_s}"]
        run = run_from_model(start_config([*options, *settings]))[0]
        planner = planner_of(run, on_gpu=True, main_bytes=0, gpu_bytes=0)
        plan = fewest_machines(planner, MachineMemory("", size.main_bytes, GPU_BYTES)).holding_plans[0]
        return RealRun(size, run, costs_of(run).round_values, plan.planner.memory_mode.retention)


@contextlib.contextmanager
def scaled(scale: int) -> Iterator[None]:
    """Divide the product's constants in bytes by `scale`, and replace the codec, whose headers would outweigh the
    values of such small parts."""
    deadline_s = policy.deadline_s

    def scaled_deadline_s(recent_s: Sequence[float], *, bytes_each: int, **options: float) -> float:
        return deadline_s(recent_s, bytes_each=scale * bytes_each, **options)

    hash_chunks = global_state.hash_chunks
    hashed: dict[object, bytes] = {}

    def hash_once(data: memoryview, control: ControlState) -> bytes:
        """All peers hash the same thousands of tiny chunks."""
        key = control.chunk_hash, hash(bytes(data))
        if key not in hashed:
            hashed[key] = hash_chunks(data, control)
        return hashed[key]

    changes: list[tuple[Any, str, Any]] = [
        *((module, name, max(1, getattr(module, name) // scale)) for module, name in SCALED_CONSTANTS),
        (global_state, "hash_chunks", hash_once),
        (policy, "deadline_s", scaled_deadline_s),
        (compress, "compress_values", _encode),
        (compress, "compress_and_subtract", functools.partial(_encode, subtracts=True)),
        (compress, "decompress_values", _decode),
        (WirePart, "open", lambda part: _SignPart(_to_stored(part.wire, part.shape))),
        (WirePart, "check", lambda part: None),
        (result_fetcher, "to_seekable", _to_stored),
        (result_log, "SeekablePart", _SignPart),
    ]
    with contextlib.ExitStack() as stack:
        for change in changes:
            stack.enter_context(mock.patch.object(*change))
        yield


def _encode(values: torch.Tensor, num_fine: int, bits: int, *, subtracts: bool = False) -> bytes:
    """One magnitude and all signs, padded to the usual size of the real encoding."""
    array = values.numpy()
    magnitude = np.float32(np.abs(array).sum() / len(array))
    data = magnitude.tobytes() + np.packbits(np.signbit(array)).tobytes()
    if subtracts:
        array -= np.copysign(magnitude, array)
    return data.ljust(compress.usual_bytes(0, len(array) // BLOCK_VALUES, bits))


def _decode(data: bytes, num_blocks: int, num_fine: int, bits: int) -> torch.Tensor:
    magnitude = np.frombuffer(data, np.float32, 1)[0]
    signs = np.unpackbits(np.frombuffer(data, np.uint8, num_blocks * BLOCK_VALUES // 8, offset=4))
    return torch.from_numpy(magnitude - 2 * magnitude * signs)


def _to_stored(wire: Blob, shape: PartShape) -> bytes:
    return shape.num_blocks.to_bytes(2, "little") + wire[:]


class _SignPart:
    """Reads what `_to_stored` has returned, in the place of the parts of codec/seekable.py."""

    def __init__(self, stored: Blob, name: str = "") -> None:
        self.shape = PartShape(int.from_bytes(stored[:2], "little"), 0, 1)
        self._stored = stored

    def open(self) -> _SignPart:
        return self

    def stored(self, keep: Callable[[Blob], Blob]) -> _SignPart:
        return _SignPart(keep(self._stored))

    def to_wire(self) -> bytes:
        return self._stored[2:]

    def decode(self, start: int, end: int) -> torch.Tensor:
        return _decode(self.to_wire(), *self.shape)[start:end]

    def peaks(self) -> torch.Tensor:
        return torch.full((self.shape.num_blocks,), float(np.frombuffer(self.to_wire(), np.float32, 1)[0]))

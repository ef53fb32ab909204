"""Keeps the rounding of a new run's frozen base from undoing what the model has been trained for.

A model that was trained on a base of the same format gets a correction (model/base/correction.py). Its weights show
that, so this works whichever program has saved it, and whatever it was trained on. Then the loss on the run's first
rows is compared with that of the stored weights. If it is clearly higher, the base gets a wider format.
"""

import contextlib
import gc
import math
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from swarm.config import PeerConfig, RunConfig
from swarm.data.base.batch import Batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.stream.row_source import check_hub_sources
from swarm.data.text.general_text import general_row, is_pretrained
from swarm.data.text.tokenizer import trained_tokenizer
from swarm.errors import ConfigError, SwarmError
from swarm.events import Check
from swarm.host import operations
from swarm.host.hardware.device import available_bytes, release_cached_memory
from swarm.host.hardware.malloc import trim_heaps
from swarm.model.adapters.linear import FrozenLayer
from swarm.model.architecture import architecture
from swarm.model.base.correction import were_rounded_before
from swarm.model.compute.segment_attention import attention_inputs, targets_of
from swarm.model.fragments import find_blocks, frozen_counts
from swarm.model.lora import frozen_tensors
from swarm.model.loss import evaluating, mean_loss
from swarm.model.skeleton import build_skeleton
from swarm.model.stage import Stage
from swarm.model.stage_builder import build_stage
from swarm.model.structure import structure_of
from swarm.peer.data.training_text import open_text
from swarm.train.base_cache import BaseCache
from swarm.train.base_loader import SOURCE_VALUES_AT_ONCE
from swarm.train.held_model import CPU, build_held_model, parts_to_build
from swarm.train.memory.planner import machines_needed

CORRECTION_RANK = 64
"""Enough for four earlier runs with the usual rank of 16. Of further ones it keeps the largest directions"""
COMPARED_TOKENS = 1024
WIDER = {"nf4": ("bf16", "fp32"), "bf16": ("fp32",)}
TOLERATED_NATS, TOLERATED_SHARE = 0.05, 0.2
"""Their sum is above what 4 bits cost a model that has not been trained on the rows"""


def is_rounded(run: RunConfig) -> bool:
    """Whether the run's base loses bits of the stored weights, and the run leaves that to its starter to judge."""
    lora = run.model.lora
    if lora is None or lora.correction_rank is not None or not is_pretrained(run):
        return False
    return lora.base not in ("fp32", _exact_base(run))


def with_needed_correction(run: RunConfig, folder: str | None) -> RunConfig:
    """The run with a correction if its model was trained on such a base. `folder` is as in `with_training_kept`."""
    assert run.model.lora is not None
    exact = _with_lora(run, base=_exact_base(run))
    layers = find_blocks(build_skeleton(run))[1]
    for block in {layers // 3, 2 * layers // 3}:  # some programs keep a few layers in 16 bits
        stage = build_stage(exact, (block, block + 1), weights_from=folder)
        matrices = [layer.base for layer in stage.modules() if isinstance(layer, FrozenLayer)]
        if were_rounded_before(matrices, run.model.lora.base):
            return _with_lora(run, correction_rank=CORRECTION_RANK)
    return run


def with_training_kept(
    run: RunConfig,
    config: PeerConfig,
    device: torch.device,
    *,
    folder: str | None,
    files: LocalFiles,
    cache: BaseCache | None,
    emit: Callable[[Check], object],
) -> RunConfig:
    """The new run with a base that computes nearly what the model in `folder`, or else its source, does. Raises
    ConfigError if no such base fits into memory, and the errors of `build_held_model`."""
    if not is_rounded(run) or (folder or run.model.source) is None:
        return run
    assert run.model.lora is not None
    asked = run.model.lora.base
    exact = _with_lora(run, base=_exact_base(run))
    chosen = with_needed_correction(run, folder)
    skeleton = build_skeleton(exact)
    if chosen != run:
        emit(Check("model", f"it was trained on a base in {asked}, so its base gets a correction that keeps that", 0.0))
    if not structure_of(skeleton).has_stages:  # it has to be in memory as a whole
        device = CPU
        if 2 * sum(tensor.nbytes for _, tensor in frozen_tensors(skeleton)) > available_bytes():
            return chosen
    comparison = _Comparison(_compared_rows(run, files), folder, device, cache)
    exact_loss = comparison.loss(_with_small_fragments(exact))
    loss = comparison.loss(chosen)
    limit = exact_loss * (1 + TOLERATED_SHARE) + TOLERATED_NATS
    losses = f"the loss on the first rows is {exact_loss:.3f} as stored, and {loss:.3f} in {asked}"
    emit(Check("model", losses, 0.0))
    if not math.isfinite(limit) or loss <= limit:
        return chosen
    most_machines = machines_needed(chosen, config, device)
    for base in WIDER[asked]:
        wider = _with_lora(run, base=base)
        if machines_needed(wider, config, device) > most_machines:
            break
        if not is_rounded(wider) or comparison.loss(wider) <= limit:
            emit(Check("model", f"the base is in {base}, because {asked} would undo the model's training", 0.0))
            return wider
    raise ConfigError(
        f"a base in {asked} would undo this model's training, and one in {base} does not fit into memory",
        why=losses,
        do=f"set model.lora.base={base} and train in stages with friends, or allow more memory. To accept the loss, set"
        " model.lora.correction_rank=0. Both go after --set, or into the run file",
    )


def _exact_base(run: RunConfig) -> str:
    return "bf16" if architecture(run).dtype == torch.bfloat16 else "fp32"


def _with_lora(run: RunConfig, **changes: Any) -> RunConfig:
    assert run.model.lora is not None
    return replace(run, model=replace(run.model, lora=replace(run.model.lora, **changes)))


def _compared_rows(run: RunConfig, files: LocalFiles) -> list[Batch]:
    """General text stands in if this machine lacks the run's text, or if that has only prompts."""
    rows: list[Batch] = []
    # a peer that needs the text reports its faults when it opens it
    with contextlib.suppress(SwarmError), tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as cache:
        check_hub_sources(run, files)  # a stream would wait for the hub
        options: dict[str, Any] = {"saved": {}, "swarm_tokens": lambda: 0, "warn": lambda text: None}
        with contextlib.closing(open_text(run, reader="base", cache=Path(cache), files=files, **options)) as stream:
            batch = stream.next_batch(max(1, COMPARED_TOKENS // run.train.sequence_length))
        rows = [row for row in batch.split(1) if row.num_targets and not row.records]
    return rows or [general_row(run, trained_tokenizer(run))]


@dataclass(frozen=True)
class _Comparison:
    rows: list[Batch]
    folder: str | None
    device: torch.device
    cache: BaseCache | None

    def loss(self, run: RunConfig) -> float:
        """Pass the rows through the run's base in fp32. One part is in memory at a time, and the cache keeps those
        that are slow to make for the start."""
        assert run.model.lora is not None
        base = run.model.lora.base
        values = [row.tokens for row in self.rows]
        for part in operations.each(f"trying the base in {base}", parts_to_build(run, range(run.fragments)), "parts"):
            held = build_held_model(run, part=part, weights_from=self.folder, cache=self.cache)
            stage = held.stage.to(self.device)
            values = [self._forward(stage, row, inputs) for row, inputs in zip(self.rows, values, strict=True)]
            del held, stage
            gc.collect()  # a model has reference cycles
            trim_heaps()
        release_cached_memory()
        return mean_loss((float(loss), row.num_targets) for loss, row in zip(values, self.rows, strict=True))

    def _forward(self, stage: Stage, row: Batch, inputs: torch.Tensor) -> torch.Tensor:
        attention = attention_inputs(row.segments, dtype=torch.float32, device=self.device)
        targets = targets_of(row.tokens.to(self.device), row.segments) if stage.is_last else None
        with evaluating(stage.model):
            return stage.forward(inputs.to(self.device), targets=targets, **attention)


def _with_small_fragments(run: RunConfig) -> RunConfig:
    """A fragment in a wide format would otherwise take more memory than the run has planned for."""
    skeleton = build_skeleton(run)
    needed = math.ceil(sum(frozen_counts(skeleton).values()) / SOURCE_VALUES_AT_ONCE)
    most = find_blocks(skeleton)[1] if structure_of(skeleton).has_stages else 1
    return replace(run, fragments=min(most, max(run.fragments, needed)), initial_digests=[], base_digests=[])

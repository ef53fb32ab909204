"""Builds the part of a model that a peer holds: consecutive blocks, with the embedding or head if they are at an end.

The whole model is created without memory (`skeleton.py`). The tensors of the stage are then read from a checkpoint
(`safetensors_reader.py`) or drawn from the run's seed (`weight_init.py`), and the rest is removed (`stage.py`). The
result has the same bits as those blocks of `build_model`.

Of the families that can be cut, openai-gpt, apertus and (with a head of its own) data2vec-text cannot
start from random weights in parts: transformers sets some of their values only when it makes the whole model. The
checkpoints of all can be read in parts. One differs from `build_model`: transformers' loader sets the padding row of
youtu's embedding to zero, whatever the file says.
"""

import copy
from collections.abc import Mapping

import torch

from swarm.config import RunConfig
from swarm.errors import ConfigError
from swarm.model.architecture import architecture, is_folder, match_folder
from swarm.model.lora import adapt, draw_adapters, frozen_tensors
from swarm.model.model_builder import check_causal
from swarm.model.skeleton import Skeleton, build_skeleton, skeleton_from_config
from swarm.model.stage import Stage
from swarm.model.support.extras import persistent_buffers
from swarm.model.tensors import allocate, named_tensors, never_set, set_tensors, share_tensors
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, read_tensors
from swarm.model.weights.weight_init import init_weights


def build_stage(run: RunConfig, blocks: tuple[int, int], *, weights_from: str | None = None) -> Stage:
    """Build blocks [first, one past the last) of the run's model on the CPU: fp32, train mode, no cache, head untied.

    Weights and errors are those of `build_model`. Raises ConfigError also if there are no such blocks, and for the few
    families whose parts cannot be built alone. Needs memory for the tensors of the stage and their conversion; the last
    stage of a model with a tied head also needs the embedding for a moment. A frozen base (`lora.py`) is made from the
    weights in the type that they are stored in; `train/base_loader.py` builds a large one in portions.
    """
    source = weights_from or run.model.source
    config = architecture(run)
    if source is not None and is_folder(source):
        match_folder(source, config)
    whole = skeleton_from_config(config)
    held = {name for name, _ in named_tensors(Stage(copy.deepcopy(whole.model), *blocks).model)}
    if source is None:
        _draw(whole, held, run.seed)
    else:
        revision = None if weights_from else run.model.revision
        checkpoint = SafetensorsCheckpoint(source, revision=revision, new_rows=run.model.new_rows)
        is_frozen = run.model.lora is not None
        set_tensors(whole.model, read_tensors(checkpoint, whole.model, held, tied=whole.tied, keep_dtype=is_frozen))
        _complete(whole, held, run.seed)
    stage = Stage(whole.model, *blocks)
    if run.model.lora is not None:
        adapt(stage.model, run.model.lora, run.seed)
    if getattr(config, "is_decoder", None) is False:
        check_causal(stage, stage.model, _hidden_size(whole) if not stage.is_first else None)
    stage.train()
    return stage


def build_stage_on_base(run: RunConfig, blocks: tuple[int, int], base: Mapping[str, torch.Tensor]) -> Stage:
    """Build a stage as `build_stage` does, for a run with adapters, from the frozen tensors of these blocks
    (`frozen_tensors`)."""
    assert run.model.lora is not None
    whole = skeleton_from_config(architecture(run))
    held = Stage(copy.deepcopy(whole.model), *blocks).model
    _complete(whole, {name for name, _ in held.named_buffers(remove_duplicate=False)}, run.seed)
    stage = Stage(whole.model, *blocks)
    adapt(stage.model, run.model.lora, run.seed)
    set_tensors(stage.model, {name: base[name].to(like.dtype) for name, like in frozen_tensors(stage.model)})
    allocate(stage.model)
    draw_adapters(stage.model, run.seed)
    return stage


def read_buffers(run: RunConfig, stage: Stage, *, weights_from: str | None = None) -> None:
    """Set the persistent buffers of a stage from the run's checkpoint, if it has one. Errors are those of
    `build_stage`."""
    source = weights_from or run.model.source
    buffers = persistent_buffers(stage.model)
    if source is not None and buffers:
        checkpoint = SafetensorsCheckpoint(source, revision=None if weights_from else run.model.revision)
        for name, values in read_tensors(checkpoint, skeleton_from_config(architecture(run)).model, buffers).items():
            buffers[name].copy_(values)


def join_stages(run: RunConfig, blocks: tuple[int, int], values: Mapping[str, torch.Tensor]) -> Stage:
    """Build blocks [first, one past the last) from the tensors of several existing stages, by their names in the whole
    model. The tensors are shared, not copied. Raises KeyError if some are missing."""
    whole = build_skeleton(run)
    share_tensors(whole, values)
    stage = Stage(whole, *blocks)
    missing = [name for name, tensor in named_tensors(stage.model) if tensor.is_meta]
    if missing:
        raise KeyError(f"{missing[0]} is not here")
    stage.train()
    return stage


def _draw(whole: Skeleton, held: set[str], seed: int) -> None:
    lm_head, embedding = whole.tied or ("", "")
    copies = lm_head in held
    # a tied head starts with the values of the embedding, which is drawn for it if the stage does not hold it
    _complete(whole, (held - {lm_head}) | {embedding} if copies else held, seed)
    if copies:
        values = dict(named_tensors(whole.model))[embedding].detach()
        set_tensors(whole.model, {lm_head: values.clone() if embedding in held else values})


def complete_tensors(whole: Skeleton, names: set[str], seed: int) -> list[str]:
    """Allocate and set those of these tensors that have no values yet: random weights, and tables that are not learned.
    Returns the names of those that only the family's constructor sets."""
    new = allocate(whole.model, names)
    init_weights(whole.model, seed)
    return never_set(whole.model, new)


def _complete(whole: Skeleton, names: set[str], seed: int) -> None:
    if missing := complete_tensors(whole, names, seed):
        raise ConfigError(
            f"a part of a {whole.model.config.model_type} model cannot be built alone",
            why=f"transformers sets {missing[0]} only when it builds the whole model",
            do="hold the whole model, or use another family, such as gptj, gpt_neox or llama",
        )


def _hidden_size(whole: Skeleton) -> int:
    size = whole.model.config.get_text_config().hidden_size
    assert isinstance(size, int)
    return size

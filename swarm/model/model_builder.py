"""Builds the model of a run config: a Hugging Face causal language model, in fp32 on the CPU, ready to train.

If a run config names a folder of this machine, `embed_local_config` first copies the folder's config.json into it, so
that every peer can build the model. The others then download the weights from peers, and check them by
`initial_digests`. The LM head is always untied from the embedding, since they can be in different fragments at
different peers.
"""

import copy
import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, PreTrainedConfig, PreTrainedModel

from swarm.config import RunConfig
from swarm.errors import ConfigError
from swarm.model.architecture import (
    architecture,
    checkpoint_config,
    is_folder,
    match_folder,
    read_config,
    weights_mismatch_error,
    without_switches,
)
from swarm.model.skeleton import skeleton_from_config
from swarm.model.support.preparation import ready_to_train
from swarm.model.support.trial import with_structure
from swarm.model.tensors import allocate, named_tensors, never_set, set_tensors, untie
from swarm.model.weights.new_rows import with_new_rows
from swarm.model.weights.pretrained import load_pretrained
from swarm.model.weights.quantized_weights import quantization_method
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, download_weights, read_tensors
from swarm.model.weights.weight_init import init_weights

_auto: Any = AutoModelForCausalLM  # its methods have no types

NOISE = frozenset({"transformers_version", "_name_or_path", "torch_dtype", "dtype", "use_cache"})
"""Keys of config.json that describe where the model came from or how it was run, not its architecture."""


CausalModel = PreTrainedModel
"""An alias for the packages that must not import transformers. `isinstance` would refuse a `type` statement."""


def embed_local_config(run: RunConfig) -> RunConfig:
    """A copy of `run` without paths of this machine in `model`, so that it can be published.

    A local folder in `model.source` becomes `model.config`, with the head untied. A hub id or a config stays as it is.
    The caller passes the folder to `build_model(weights_from=...)` and sets `initial_digests`. Raises ConfigError if
    there is no such folder or no config.json in it, or if the config is too long for a DHT record.
    """
    source = run.model.source
    if source is None or not is_folder(source):
        return run
    values = run.model.config or read_config(Path(source).expanduser())  # `with_grown_model` has merged the two
    config = {key: value for key, value in without_switches(values).items() if key not in NOISE}
    config["tie_word_embeddings"] = False
    model = dataclasses.replace(run.model, config=config, source=None, revision=None)
    return dataclasses.replace(run, model=model)


def build_model(run: RunConfig, *, weights_from: str | None = None) -> PreTrainedModel:
    """The run's model on the CPU: fp32, train mode, no cache, head untied (the logits are those of the tied model).

    Weights: from `weights_from` (a folder in Hugging Face layout with the run's architecture), else from
    `model.source`, else random from `run.seed` (torch's own random state does not change).
    Raises ConfigError for a folder or hub id that cannot be read, an unknown model_type, a model that is not causal,
    quantized weights, and weights that are missing or of another shape; NetworkError if the hub is unreachable.
    """
    source = weights_from or run.model.source
    config = architecture(run)
    published = checkpoint_config(run)
    revision = None if weights_from else run.model.revision
    if source is None:
        model = _initialize(config, run.seed)
    elif published.model_type != config.model_type or quantization_method(published):
        model = _read(source, config, revision=revision, new_rows=run.model.new_rows)
    else:
        stored = architecture(dataclasses.replace(run, model=dataclasses.replace(run.model, new_rows=0)))
        if is_folder(source):
            match_folder(source, stored)
        model = load_pretrained(source, revision=revision, config=stored, dtype=torch.float32)
        if run.model.new_rows:
            _add_rows(model, run.model.new_rows)
        untie(model)
        ready_to_train(with_structure(model))
        skeleton = skeleton_from_config(config).model
        _check_shapes(model, skeleton)
        if run.extras_digest:  # loading makes all parameters trainable, also those that the extras have as buffers
            for name, like in skeleton.named_parameters():
                model.get_parameter(name).requires_grad_(like.requires_grad)
    if getattr(config, "is_decoder", None) is False:
        call: Any = model
        check_causal(lambda ids: call(input_ids=ids).logits, model)
        model.train()
    return model


def _check_shapes(model: PreTrainedModel, skeleton: PreTrainedModel) -> None:
    """Other peers and the export know only the skeleton, and could not read the checkpoints of another model."""
    built, planned = ({(name, tensor.shape) for name, tensor in one.state_dict().items()} for one in (model, skeleton))
    if different := built ^ planned:
        raise ConfigError(
            f"this {model.config.model_type} model does not have the shapes that its config describes",
            why=f"{min(different)[0]} differs once the weights are loaded and the vocabulary has grown",
            do="grow the model with transformers' resize_token_embeddings, save it, and start from that folder",
        )


def _add_rows(model: Any, count: int) -> None:
    shapes = {name: tensor.shape for name, tensor in named_tensors(model)}
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        model.resize_token_embeddings(model.config.get_text_config().vocab_size + count, mean_resizing=False)
        for name, tensor in named_tensors(model):
            if tensor.shape != shapes[name]:
                tensor.copy_(with_new_rows(tensor[:-count], count))


def _initialize(config: PreTrainedConfig, seed: int) -> PreTrainedModel:
    model, tied = skeleton_from_config(copy.deepcopy(config))
    filled = allocate(model)
    init_weights(model, seed)
    if never_set(model, filled):
        return _construct(config, seed)
    if tied is not None:
        values = dict(named_tensors(model))
        with torch.no_grad():
            values[tied[0]].copy_(values[tied[1]])
    return model


def _construct(config: PreTrainedConfig, seed: int) -> PreTrainedModel:
    """Build the whole model at once, for the few families (openai-gpt, apertus) whose constructors set some of the
    initial values."""
    with torch.random.fork_rng(devices=[]), torch.device("cpu"):
        torch.default_generator.manual_seed(seed)
        model: PreTrainedModel = _auto.from_config(config, dtype=torch.float32, trust_remote_code=False)
    untie(model)
    ready_to_train(with_structure(model))
    return model


def _read(source: str, config: PreTrainedConfig, *, revision: str | None, new_rows: int) -> PreTrainedModel:
    """Load what the library's loader would not give as a plain language model: a wrapper, or quantized weights."""
    if is_folder(source):
        match_folder(source, config)
    download_weights(source, revision=revision)
    model, tied = skeleton_from_config(config)
    checkpoint = SafetensorsCheckpoint(source, revision=revision, new_rows=new_rows)
    set_tensors(model, read_tensors(checkpoint, model, model.state_dict().keys(), tied=tied))
    filled = allocate(model)
    init_weights(model, 0)
    if missing := never_set(model, filled):
        raise weights_mismatch_error(source, missing)
    return model


def check_causal(
    call: Callable[[torch.Tensor], torch.Tensor], model: PreTrainedModel, hidden_size: int | None = None
) -> None:
    """Raise ConfigError if the first token sees the second. BERT and similar models do unless `is_decoder` is set, and
    their training loss would be far too good.

    `call` computes a value for each token from token ids [2, 2], or from hidden states [2, 2, hidden_size]. Leaves
    `model` in eval mode.
    """
    model.train(False)
    inputs = torch.tensor([[1, 2], [1, 3]])
    if hidden_size is not None:
        inputs = torch.sin(inputs[..., None] * torch.arange(1, hidden_size + 1))  # any values, the first ones equal
    with torch.no_grad():
        found = call(inputs)[:, 0]
    if not torch.allclose(found[0], found[1], atol=1e-4):
        raise ConfigError(
            f"this {model.config.model_type} model is not a causal language model",
            why="its first token sees the second one",
            do="set is_decoder: true in model.config, or use a decoder such as gptj or llama",
        )

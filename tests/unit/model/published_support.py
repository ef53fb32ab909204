"""Checkpoints of published configs with two layers, for tests that do not depend on the depth."""

import copy
import dataclasses

import torch
from published_configs import FULL, PUBLISHED, SLIDING, write_checkpoint

from swarm.averaging.state.global_state import initial_state
from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.inference.global_weights import GlobalWeights
from swarm.launch.model_details import with_model_details
from swarm.model.model_builder import embed_local_config
from swarm.train.held_model import build_held_model

IDS = torch.tensor([[5, 9, 300, 17, 4, 80]])


def shallow_checkpoint(name, folder, **changes):
    values = copy.deepcopy(PUBLISHED[name])
    text = values.get("text_config", values)
    text |= {"num_hidden_layers": 2, **changes}
    if "layer_types" in text:
        text |= {"layer_types": [SLIDING, FULL], "num_kv_shared_layers": 0}
    return write_checkpoint(values, folder / "base")


def run_of(base, *, towers="extras", **model):
    model = ModelConfig(source=str(base), **model)
    draft = RunConfig("trial", model, data=DataConfig(stdlib=True), fragments=2, towers=towers, tokenizer=str(base))
    return with_model_details(embed_local_config(draft), folder=str(base), files=LocalFiles(), say=len)


def trained(run, base):
    """The run with other weights than its initial ones."""
    held = build_held_model(run, weights_from=str(base))
    weights = {name: one for name, one in held.model.named_parameters() if one.requires_grad}
    generator = torch.Generator().manual_seed(0)
    for weight in weights.values():
        weight.data.add_(0.05 * torch.randn(weight.shape, generator=generator))
    states = [initial_state(index, layout.flatten(weights), 1) for index, layout in held.layouts.items()]
    return GlobalWeights(run, held, [dataclasses.replace(state, version=1) for state in states], base=str(base))


@torch.no_grad()
def logits(model, ids=IDS):
    return model.eval()(input_ids=ids, use_cache=False).logits

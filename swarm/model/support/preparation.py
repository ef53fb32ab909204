"""Changes a model of transformers into the one that a peer trains."""

import torch
from torch import nn
from transformers import PreTrainedModel

from swarm.model.compute.gelu import use_fast_gelu
from swarm.model.compute.rms_norm import use_fast_rms_norm
from swarm.model.support.balancing import record_routers
from swarm.model.support.unpacking import unpack_when_needed


def ready_to_train(model: PreTrainedModel) -> None:
    """Set fp32, train mode, no cache, the faster GELU, and what the family needs for packed rows and balanced
    experts. The model must have its structure."""
    use_fast_gelu(model)
    use_fast_rms_norm(model)
    unpack_when_needed(model)
    record_routers(model)
    nn.Module.to(model, dtype=torch.float32)
    model.config.use_cache = False  # a cache of keys and values is memory that training never reads
    model.train()

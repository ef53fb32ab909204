"""LoRA (https://arxiv.org/abs/2106.09685): small adapters are trained on a frozen base model.

Each linear layer of the blocks stores its matrix W in a compact format (`frozen_matrix.py`). Those with an adapter
compute

    y = W x + bias + alpha / rank * B A x        A [rank, in] drawn from the run's seed, B [out, rank] zero at first

So at the start the model computes what its base does. The layers are in `adapters/`. Fused experts get adapters too if
the run sets `expert_rank`. Norms, biases, the embedding and the head are frozen, except the rows of the run's `tokens`.
For the rest of the program a fragment consists of what is trained: only that is placed, averaged, hashed, checkpointed
and downloaded. Each peer gets its part of the base from the source or from other peers, and checks its digest against
the run config.

All peers have the same values of the base (rounded to bfloat16 unless the base is fp32). Each peer chooses the
precision in which it computes with them.
"""

import contextlib
import copy
import hashlib
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import nn
from transformers import PreTrainedModel

from swarm.config import LoraConfig
from swarm.errors import ConfigError
from swarm.model.adapters import token_rows
from swarm.model.adapters.experts import LoraStack, adapt_experts, fused_names, restore_experts
from swarm.model.adapters.linear import FrozenLayer, is_linear
from swarm.model.adapters.linear import LoraLinear as LoraLinear
from swarm.model.base.frozen_matrix import kernel_problem
from swarm.model.base.nf4_kernel import in_kernel_layout, in_stored_layout
from swarm.model.base.tables import compact_weights, keep_large_tables_compact
from swarm.model.fragments import find_blocks
from swarm.model.weights.weight_init import module_seed

TRAINED_NAMES = ("lora_a", "lora_b", token_rows.PARAMETER)
HASHED_VALUES = 2**20
"""The number of values that are copied from the device and converted at a time for hashing"""


def adapt(model: PreTrainedModel, lora: LoraConfig, seed: int) -> None:
    """Freeze `model` and add adapters, in place. It can be the model of a stage, in 16 bits, and on the meta device.

    Raises ConfigError if a model with all its blocks has no layer with the name of a target, or no row of a token.
    """
    prefix, _ = find_blocks(model)
    if all(any(True for _ in block.parameters()) for block in model.get_submodule(prefix).children()):
        _check_targets(model, lora)
    for name, module in list(_in_blocks(model)):
        parent, _, key = name.rpartition(".")
        if is_linear(module):
            adapted = LoraLinear(module, lora, rank=lora.rank if not lora.targets or key in lora.targets else 0)
            setattr(model.get_submodule(parent), key, adapted.train(module.training))
        elif lora.expert_rank is not None and fused_names(module):
            adapt_experts(module, lora)
    if tokens := lora.token_ids:
        _add_token_rows(model, tokens)
    if lora.base != "fp32":
        keep_large_tables_compact(model)
    compact = compact_weights(model)
    for parameter in _frozen_parameters(model):
        parameter.requires_grad_(False)
        if parameter.is_floating_point():
            rounded = parameter.data if lora.base == "fp32" else parameter.data.to(torch.bfloat16)
            parameter.data = rounded if parameter in compact else rounded.float()
    draw_adapters(model, seed)


def target_names(model: PreTrainedModel, lora: LoraConfig) -> set[str]:
    """All names that `lora.targets` can have for a model without adapters."""
    names = {name.rpartition(".")[2] for name, module in _in_blocks(model) if is_linear(module)}
    if lora.expert_rank:
        names |= {key for _, module in _in_blocks(model) for key in fused_names(module)}
    return names


def draw_adapters(model: nn.Module, seed: int) -> None:
    """Initialize all trainable parameters as at the start of a run with this seed."""
    for name, module in model.named_modules():
        if isinstance(module, FrozenLayer):
            module.draw_adapter(module_seed(seed, f"{name}.lora_a"))
        elif token_rows.has_token_rows(module):
            token_rows.reset_token_rows(module)


@contextlib.contextmanager
def adapters_off(model: nn.Module) -> Iterator[None]:
    """Make the model compute what its frozen base does, within the block."""
    layers: list[Any] = [
        module
        for module in model.modules()
        if (isinstance(module, FrozenLayer) or token_rows.has_token_rows(module)) and module.is_enabled
    ]
    for layer in layers:
        vars(layer)["is_enabled"] = False
    try:
        yield
    finally:
        for layer in layers:
            vars(layer)["is_enabled"] = True


def is_adapted(model: nn.Module) -> bool:
    return any(isinstance(module, FrozenLayer) for module in model.modules())


def is_frozen_matrix_name(name: str) -> bool:
    """Whether a frozen tensor is part of a matrix in the compact format of the run."""
    return name.rpartition(".")[2] in ("base", "base_scales", "base_up", "base_down")


def largest_matrix(model: nn.Module) -> int:
    """Number of weights in the largest matrix that is decoded for each product; 0 if there is none."""
    layers = (module for module in model.modules() if isinstance(module, FrozenLayer))
    return max((layer.out_features * layer.in_features for layer in layers), default=0)


def cast_frozen_parameters(model: nn.Module, dtype: torch.dtype) -> None:
    """Convert the frozen parameters, except compact tables, to the type that this peer computes with. A head that
    shares the memory of the embedding continues to do so."""
    compact = compact_weights(model)
    converted = dict[int, torch.Tensor]()
    floats = [one for one in _frozen_parameters(model) if one.is_floating_point() and one not in compact]
    for parameter, address in [(one, one.data_ptr() or id(one)) for one in floats]:
        if address not in converted:
            converted[address] = parameter.data.to(dtype)
        parameter.data = converted[address]


def use_kernel_layout(model: nn.Module, device: torch.device) -> None:
    """Convert NF4 matrices, in place, if bitsandbytes decodes them on `device`. Call it before they are streamed."""
    layers = [one for one in model.modules() if isinstance(one, FrozenLayer) and one.base.dtype == torch.uint8]
    if layers and device.type not in ("cpu", "meta") and not kernel_problem(device):
        for layer in layers:
            layer.base.data = in_kernel_layout(layer.base)


def base_digest(held: Iterable[tuple[str, torch.Tensor]]) -> str:
    """A digest (32 hex digits) of a fragment's frozen tensors, given as (name, tensor on any device).

    Floating-point tensors other than the matrices are hashed as fp32, whatever type a peer stores them in.
    """
    digest = hashlib.sha256()
    for name, placed in sorted(held, key=lambda named: named[0]):
        tensor = in_stored_layout(placed)
        dtype = torch.float32 if tensor.is_floating_point() and not is_frozen_matrix_name(name) else tensor.dtype
        digest.update(f"{name} {str(dtype).removeprefix('torch.')} {tuple(tensor.shape)}\0".encode())
        flat = tensor.detach().contiguous().view(-1)
        for start in range(0, len(flat), HASHED_VALUES):
            digest.update(flat[start : start + HASHED_VALUES].cpu().to(dtype).view(torch.uint8).numpy().data)
    return digest.hexdigest()[:32]


def frozen_tensors(model: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """(name, tensor) of all parameters that are not trained, and of the compact matrices."""
    yield from ((name, parameter) for name, parameter in model.named_parameters() if not parameter.requires_grad)
    for name, module in model.named_modules():
        if isinstance(module, FrozenLayer):
            yield from ((f"{name}.{key}", buffer) for key, buffer in module.named_buffers())


def merged_tensor(model: nn.Module, name: str) -> torch.Tensor:
    """The tensor that the plain model has under this name once adapters are merged, on the CPU. `model` can be that of
    a stage that holds it. Merged tensors are fp32; the others keep their type and may share memory with the model."""
    path, _, key = name.rpartition(".")
    module = model.get_submodule(path)
    if key == "weight" and isinstance(module, FrozenLayer):
        return module.merged()
    if key == "weight" and token_rows.has_token_rows(module):
        return token_rows.merged_table(module)
    found = getattr(module, key)
    return found.merged() if isinstance(found, LoraStack) else torch.Tensor.detach(found).to("cpu")


def merge_adapters(model: PreTrainedModel) -> PreTrainedModel:
    """Merge the adapters into the model, which gives plain Hugging Face modules with fp32 weights on the CPU.

    A model without adapters is returned as it is. Needs memory for all weights in fp32.
    """
    if not is_adapted(model):
        return model
    places = [(name, module) for name, module in model.named_modules() if isinstance(module, FrozenLayer)]
    # the matrices are left out of the copy, so that they are not in memory twice
    memo = {id(module): nn.Identity() for _, module in places}
    plain: PreTrainedModel = copy.deepcopy(model, memo)
    for name, module in places:
        parent, _, key = name.rpartition(".")
        if isinstance(module, LoraLinear):
            setattr(plain.get_submodule(parent), key, module.as_plain())
        else:
            restore_experts(plain.get_submodule(parent), key, module.merged())
    for layer in filter(token_rows.has_token_rows, plain.modules()):
        token_rows.merge_token_rows(layer)
    nn.Module.to(plain, device="cpu", dtype=torch.float32)
    plain.requires_grad_(True)
    plain.train(model.training)
    return plain


def _check_targets(model: PreTrainedModel, lora: LoraConfig) -> None:
    found = target_names(model, lora)
    missing = set(lora.targets) - found
    if missing or not found:
        raise ConfigError(
            f"no linear layer {', '.join(sorted(missing)) or 'at all'} in the blocks of this "
            f"{model.config.model_type} model",
            why=f"there are: {', '.join(sorted(found))}" if found else "its blocks have no torch.nn.Linear",
            do="change model.lora.targets in the run config" if found else "train all weights: leave out model.lora",
        )


def _add_token_rows(model: PreTrainedModel, tokens: list[int]) -> None:
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):  # type: ignore[no-untyped-call]
        if isinstance(layer, (nn.Embedding, nn.Linear)):  # a stage has placeholders for the ends that it does not hold
            if any(True for _ in layer.children()) or not (isinstance(layer, nn.Embedding) or is_linear(layer)):
                raise ConfigError(
                    f"token embeddings cannot be trained in this {model.config.model_type} model",
                    why=f"its {type(layer).__name__} computes more than a lookup or a product",
                    do="set model.lora.tokens to [] in the run config, or train all weights",
                )
            if max(tokens) >= len(layer.weight):
                raise ConfigError(
                    f"the model has no token {max(tokens)}",
                    why=f"its vocabulary has {len(layer.weight)} rows",
                    do="change model.lora.tokens in the run config",
                )
            token_rows.add_token_rows(layer, tokens)


def _in_blocks(model: PreTrainedModel) -> Iterator[tuple[str, nn.Module]]:
    prefix, _ = find_blocks(model)
    return ((name, module) for name, module in model.named_modules() if name.startswith(prefix + "."))


def _frozen_parameters(model: nn.Module) -> Iterator[nn.Parameter]:
    return (tensor for name, tensor in model.named_parameters() if name.rpartition(".")[2] not in TRAINED_NAMES)

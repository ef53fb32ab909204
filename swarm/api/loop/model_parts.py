"""Looks into a script's model: whether it can be averaged, and which part of it this process has."""

from collections.abc import Iterable

import torch
from torch import nn

from swarm.errors import ConfigError

_SEVERAL_GPUS = "give each GPU a process with torchrun, and use DDP or FSDP2 (fully_shard)"


def num_ranks() -> int:
    """Return the number of processes that run the script together."""
    distributed = torch.distributed
    return distributed.get_world_size() if distributed.is_available() and distributed.is_initialized() else 1


def is_sharded(tensor: torch.Tensor) -> bool:
    """Return whether this is a DTensor, whose module would take a second to import."""
    return hasattr(tensor, "device_mesh")


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Return this process's shard, or the whole tensor. Computing with a shard involves no other process."""
    if not is_sharded(tensor):
        return tensor
    with torch.no_grad():
        shard: torch.Tensor = tensor.to_local()  # type: ignore[attr-defined]
    return shard


def reshard(model: nn.Module) -> None:
    """After an evaluation, FSDP2 keeps whole copies of some parameters in the place of their shards."""
    for module in model.modules():
        if _is_from_fsdp(type(module)) and hasattr(module, "reshard"):
            module.reshard()  # type: ignore[operator]


def tensor_of(model: nn.Module, name: str) -> torch.Tensor:
    """Return a parameter or a buffer. A module may replace a buffer at any time."""
    module, _, key = name.rpartition(".")
    tensor: torch.Tensor = getattr(model.get_submodule(module), key)
    return tensor


def are_finite(tensors: Iterable[torch.Tensor]) -> bool:
    return all(bool(one.detach().sum(dtype=torch.float32).isfinite()) for one in tensors)


def class_name(model: nn.Module) -> str:
    """Return the name of the model's class, which FSDP2 replaces with a subclass."""
    return next(kind.__name__ for kind in type(model).__mro__ if not _is_from_fsdp(kind))


def _is_from_fsdp(kind: type) -> bool:
    return kind.__module__.startswith("torch.distributed.fsdp")


def checked_model(model: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
    """Return the model without wrappers. Raises ConfigError if it cannot be averaged."""
    model = _unwrapped(model)
    reshard(model)
    _check_model(model, optimizer)
    return model


def _unwrapped(model: nn.Module) -> nn.Module:
    if not isinstance(model, nn.Module):
        raise ConfigError(f"model must be a torch.nn.Module, not {type(model).__name__}", do="pass the model first")
    inner: nn.Module = getattr(model, "_orig_mod", model)
    return (
        _unwrapped(inner.module) if isinstance(inner, nn.DataParallel | nn.parallel.DistributedDataParallel) else inner
    )


def _check_model(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    if type(getattr(optimizer, "optimizer", optimizer)).__module__.startswith("deepspeed.runtime."):
        raise ConfigError("the optimizer is DeepSpeed's", why="its engine steps it without swarm", do=_SEVERAL_GPUS)
    if not isinstance(optimizer, torch.optim.Optimizer):
        what = f"optimizer must be a torch.optim.Optimizer, not {type(optimizer).__name__}"
        raise ConfigError(what, do="create the optimizer first, and pass it after the model")
    parameters = dict(model.named_parameters())
    for name, parameter in parameters.items():
        if any(hasattr(parameter, mark) for mark in ("_fsdp_flattened", "_is_flat_param", "ds_id")):
            why = f"they hide which values of {name} each process has"
            raise ConfigError("the model is sharded by FSDP1 or DeepSpeed", why=why, do=_SEVERAL_GPUS)
        if parameter.is_meta or nn.parameter.is_lazy(parameter):
            do = "load all weights, and call a model with lazy modules once, before it joins"
            raise ConfigError(f"the parameter {name} has no values", why="it is lazy or on the meta device", do=do)
        if parameter.is_complex():
            raise ConfigError(f"the parameter {name} is complex", do="store it as real values: torch.view_as_real")
    devices = {str(one.device) for one in parameters.values() if one.requires_grad}
    if len(devices) > 1:
        raise ConfigError("the model is split", why=f"it is on {' and '.join(sorted(devices))}", do=_SEVERAL_GPUS)
    if not devices:
        raise ConfigError("the model has no parameter that requires gradients", do="unfreeze what you want to train")
    known = set(map(id, parameters.values()))
    if unknown := sum(id(one) not in known for group in optimizer.param_groups for one in group["params"]):
        raise ConfigError(
            f"{unknown} of the optimizer's parameters are not in the model",
            why="they would not be averaged",
            do="pass a module that contains all of them, such as torch.nn.ModuleList([model, head])",
        )

"""Moves a model's tensors between the ranks of a node and the main memory of its first rank.

Each rank has a *part* of each tensor: some of its rows with FSDP2, and all of it with DDP. Tensors travel whole, in
buckets on the model's device, as NCCL requires. A bucket is one tensor, or several that together are no larger than a
rank's share of the model. All ranks must call the same methods of `Shards` with the same names.
"""

import functools
import math
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, Shard

from swarm.api.loop.frozen_sample import sample_stride
from swarm.api.loop.model_parts import are_finite, local_part, reshard, tensor_of
from swarm.api.node.ranks import Ranks
from swarm.errors import ConfigError

BUCKET_BYTES = 2**26
NORM_TOLERANCE = 1e-5
"""Ranks on different GPUs can compute norms that differ by this share for the same tensor"""


class Shards:
    """One rank's parts of the model. The constructor raises ConfigError unless it is divided as by DDP or FSDP2."""

    def __init__(self, model: nn.Module, ranks: Ranks) -> None:
        self._model = model
        self._ranks = ranks
        parameters = dict(model.named_parameters())
        _check_data_parallel(parameters, ranks, has_fsdp=any(isinstance(one, FSDPModule) for one in model.modules()))
        self.is_sharded = any(isinstance(one, DTensor) for one in parameters.values())
        self._bucket_bytes = min(BUCKET_BYTES, sum(one.nbytes for one in parameters.values()) // ranks.count)

    @torch.no_grad()
    def gather(self, names: Sequence[str], targets: Mapping[str, torch.Tensor] | None = None) -> None:
        """Copy the model's tensors into the first rank's `targets`."""
        for tensors in self._buckets(names):
            flat = self._zeros(tensors)
            for name, whole in _views(flat, tensors):
                if _is_first_copy(tensors[name]):
                    _own_part(whole, tensors[name]).copy_(local_part(tensors[name]))
            flat = self._ranks.merged(flat)
            if targets is not None:
                for name, whole in _views(flat, tensors):
                    targets[name].copy_(whole)

    @torch.no_grad()
    def broadcast(self, names: Sequence[str], sources: Mapping[str, torch.Tensor] | None = None) -> None:
        """Copy the first rank's `sources` into the model's tensors."""
        for tensors in self._buckets(names):
            flat = self._zeros(tensors)
            if sources is not None:
                for name, whole in _views(flat, tensors):
                    whole.copy_(sources[name])
            dist.broadcast(flat.view(torch.uint8), src=0)
            for name, whole in _views(flat, tensors):
                local_part(tensors[name]).copy_(_own_part(whole, tensors[name]))

    @torch.no_grad()
    def sample(self, names: Sequence[str]) -> dict[str, torch.Tensor]:
        """Return the values that `FrozenSample` takes from these sharded tensors, without moving the others."""
        reshard(self._model)
        samples = {name: _own_sample(tensor_of(self._model, name)) for name in names}
        return dict(_views(self._ranks.merged(torch.cat(list(samples.values()))).cpu(), samples))

    @torch.no_grad()
    def check(self, names: Sequence[str]) -> bool:
        """Return whether these tensors are finite on all ranks. Raises ConfigError if the ranks train apart."""
        reshard(self._model)
        tensors = [tensor_of(self._model, name) for name in names]
        replicated = [one for one in tensors if one.grad is not None and not isinstance(one, DTensor)]
        norms = [_norm(one) for last in replicated[-1:] for one in (last, last.grad)] or [0.0, 0.0]
        table = self._ranks.collect(are_finite(map(local_part, tensors)), *norms)
        is_finite = bool(table[:, 0].all())
        # Stochastic rounding leaves only the gradients equal, and an optimizer that averages them only the weights.
        is_equal = torch.isclose(table[:, 1:], table[:1, 1:], rtol=NORM_TOLERANCE, atol=0, equal_nan=True).all(dim=0)
        if is_finite and not is_equal.any():
            raise ConfigError(
                "the ranks of this job do not average their gradients",
                why="a node is one peer, so the steps of all ranks but the first would be lost",
                do="wrap the model with DistributedDataParallel or fully_shard, and call the wrapped model",
            )
        return is_finite

    def _buckets(self, names: Sequence[str]) -> Iterator[dict[str, torch.Tensor]]:
        reshard(self._model)
        tensors = {name: tensor_of(self._model, name) for name in names}
        for dtype in dict.fromkeys(one.dtype for one in tensors.values()):
            bucket: dict[str, torch.Tensor] = {}
            size = 0
            for name in [name for name in names if tensors[name].dtype == dtype]:
                size += tensors[name].nbytes
                if bucket and size > self._bucket_bytes:
                    yield bucket
                    bucket, size = {}, tensors[name].nbytes
                bucket[name] = tensors[name]
            yield bucket

    def _zeros(self, tensors: Mapping[str, torch.Tensor]) -> torch.Tensor:
        dtype = next(iter(tensors.values())).dtype
        return torch.zeros(sum(one.numel() for one in tensors.values()), dtype=dtype, device=self._ranks.device)


def _views(flat: torch.Tensor, tensors: Mapping[str, torch.Tensor]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the parts of a flat vector, in the shapes of these tensors."""
    for name, part in zip(tensors, torch.split(flat, [one.numel() for one in tensors.values()]), strict=True):
        yield name, part.view(tensors[name].shape)


def collective_device(model: nn.Module) -> torch.device:
    """With CPU offloading, shards are in main memory, and only their mesh names the device of their collectives."""
    tensor = next(one for one in model.parameters() if one.requires_grad)
    return torch.device(tensor.device_mesh.device_type) if isinstance(tensor, DTensor) else tensor.device


def _own_rows(tensor: DTensor) -> tuple[int, int, int]:
    """Return the dimension in which a tensor is divided, and the start and the length of this rank's part."""
    mesh = tensor.device_mesh
    for mesh_dim, placement in enumerate(tensor.placements):
        if isinstance(placement, Shard):
            size = tensor.shape[placement.dim]
            length = math.ceil(size / mesh.size(mesh_dim))  # As in torch.chunk, the last parts can be empty.
            start = min(size, length * mesh.get_local_rank(mesh_dim))
            return placement.dim, start, min(length, size - start)
    return 0, 0, tensor.shape[0]


def _own_part(whole: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    return whole.narrow(*_own_rows(tensor)) if isinstance(tensor, DTensor) else whole


def _is_first_copy(tensor: torch.Tensor) -> bool:
    """Return whether no earlier rank has the same part."""
    if not isinstance(tensor, DTensor):
        return dist.get_rank() == 0
    replicated = [mesh_dim for mesh_dim, placement in enumerate(tensor.placements) if placement.is_replicate()]
    return not any(map(tensor.device_mesh.get_local_rank, replicated))


def _own_sample(tensor: torch.Tensor) -> torch.Tensor:
    """Return the sample of a sharded tensor in bfloat16, with zeros for the values of other ranks."""
    assert isinstance(tensor, DTensor)
    part = local_part(tensor)
    is_own, places = _sample_places(tensor.shape, *_own_rows(tensor), part.device)
    sample = part.new_zeros(len(is_own), dtype=torch.bfloat16)
    return sample.masked_scatter_(is_own, part.flatten()[places].to(sample)) if _is_first_copy(tensor) else sample


@functools.cache
def _sample_places(
    shape: torch.Size, dim: int, start: int, length: int, device: torch.device
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return which values of a tensor's sample are in these rows, and their flat indices in the rows."""
    indices = np.stack(np.unravel_index(np.arange(0, shape.numel(), sample_stride(shape.numel())), shape))
    indices[dim] -= start
    is_own = (indices[dim] >= 0) & (indices[dim] < length)
    places = np.ravel_multi_index(tuple(indices[:, is_own]), (*shape[:dim], max(1, length), *shape[dim + 1 :]))
    return torch.tensor(is_own, device=device), torch.tensor(places, device=device)


def _norm(tensor: torch.Tensor | None) -> float:
    assert tensor is not None
    return float(torch.linalg.vector_norm(tensor.to_dense(), dtype=torch.promote_types(tensor.dtype, torch.float32)))


def _check_data_parallel(parameters: Mapping[str, torch.Tensor], ranks: Ranks, *, has_fsdp: bool) -> None:
    why = "swarm counts a batch for each rank, and needs the same layers on all of them"
    do = "use DDP or FSDP2, without tensor or pipeline parallelism"
    if not ranks.agree(repr([(name, one.shape, one.dtype, one.requires_grad) for name, one in parameters.items()])):
        raise ConfigError("the ranks of this job have different models", why=why, do=do)
    for name, one in parameters.items():
        if isinstance(one, DTensor):
            divided = [type(placement) for placement in one.placements if not placement.is_replicate()]
            if not has_fsdp or divided not in ([], [Shard]) or one.device_mesh.size() != ranks.count:
                raise ConfigError(f"the parameter {name} is not divided by FSDP2 alone", why=why, do=do)

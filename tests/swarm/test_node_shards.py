"""How the ranks of a node exchange tensors, and which jobs are refused. No peer is started."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard

import swarm
from swarm.api.loop.frozen_sample import FrozenSample
from swarm.api.node.ranks import Ranks
from swarm.api.node.shards import Shards
from swarm.errors import ConfigError
from tests.swarm.node_support import Job, rank, whole

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("warm_python")]


def odd_model(seed):
    """It has two dtypes, a negative zero, a kernel, and a layer with fewer rows than there are ranks."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(68, 67), nn.Conv2d(12, 31, 3), nn.Linear(68, 1), nn.Linear(68, 45).bfloat16())
    model[0].weight.detach()[-1, -1] = -0.0
    model.register_buffer("scale", torch.rand(()))
    return model


def has_bits_of(tensors, model):
    expected = model.state_dict()
    return all(
        one.flatten().view(torch.uint8).equal(expected[name].flatten().view(torch.uint8))
        for name, one in tensors.items()
    )


def move_tensors(layout):
    model = odd_model(0)
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard")) if layout == "hybrid" else None
    by_columns = (lambda one: Shard(min(1, one.dim() - 1))) if layout == "columns" else None
    for module in [] if layout == "replicas" else [*model, model]:
        fully_shard(module, mesh=mesh, shard_placement_fn=by_columns)
    shards = Shards(model, Ranks(torch.device("cpu")))
    names = list(model.state_dict())
    gathered = {name: torch.empty(one.shape, dtype=one.dtype) for name, one in model.state_dict().items()}
    with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce:
        shards.gather(names, None if rank() else gathered)
    assert rank() or has_bits_of(gathered, odd_model(0))
    assert max(call.args[0].nbytes for call in all_reduce.call_args_list) == model[0].weight.nbytes

    shards.broadcast(names, None if rank() else odd_model(1).state_dict())
    assert has_bits_of({name: whole(one) for name, one in model.state_dict().items()}, odd_model(1))

    if layout != "replicas":
        parameters = dict(odd_model(1).named_parameters())
        assert FrozenSample(shards.sample(list(parameters))).content == FrozenSample(parameters).content


def refuse_jobs(home):
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    def refuse(model, what):
        with pytest.raises(ConfigError, match=what):
            swarm.Optimizer(model, torch.optim.SGD(model.parameters()), steps=10, home=home)

    refuse(nn.Linear(4, 4 + (rank() == 3)), "have different models")
    line = init_device_mesh("cpu", (4,))
    refuse(parallelize_module(nn.Linear(4, 4), line, ColwiseParallel()), "weight is not divided by FSDP2 alone")
    square = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    refuse(fully_shard(nn.Linear(4, 4), mesh=square["data"]), "weight is not divided by FSDP2 alone")
    both = fully_shard(parallelize_module(nn.Linear(4, 4), square["tensor"], ColwiseParallel()), mesh=square["data"])
    refuse(both, "weight is not divided by FSDP2 alone")
    with mock.patch.dict(os.environ, GROUP_RANK=str(rank() // 2)):
        refuse(nn.Linear(4, 4), "runs on several hosts")
    with mock.patch("socket.gethostname", lambda: f"host-{rank() // 3}"):
        refuse(nn.Linear(4, 4), "runs on several hosts")


def check_all(home):
    for layout in ("replicas", "rows", "columns", "hybrid"):
        move_tensors(layout)
    refuse_jobs(home)


def test_four_ranks_move_every_bit_in_small_buckets_and_refuse_other_parallelism(folder):
    """One job checks all of that, since starting it takes longest."""
    Job(folder, check_all, folder / "home", ranks=4).results()
    assert not (folder / "home").exists()

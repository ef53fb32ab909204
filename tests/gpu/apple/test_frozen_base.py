"""Newcomers get a base that is in Apple's GPU from its file, since only the training thread may use that device."""

import dataclasses

import pytest
import torch

from swarm.errors import PeerRefused
from swarm.model.lora import frozen_tensors
from swarm.peer.join.model_sharing import BaseReader
from swarm.train import base_cache
from swarm.train.base_cache import BaseCache
from swarm.train.held_model import build_held_model
from tests.unit.train.test_base_loader import lora_run


def test_a_base_is_read_without_the_device(meter, tmp_path, monkeypatch):
    monkeypatch.setattr(base_cache, "DISK_RESERVE_BYTES", 0)
    run, cache = dataclasses.replace(lora_run("bf16"), fragments=1), BaseCache(tmp_path)
    held = build_held_model(run, device=torch.device("mps"), cache=cache)
    file, _ = cache.find(digest=held.base_digests[0])
    for name, tensor in frozen_tensors(held.model):
        with meter.measure() as used:
            chunk = BaseReader(lambda fragment: file).read(0, name, tensor, slice(2, 9), torch.bfloat16)
        assert chunk == tensor.cpu().view(-1)[2:9].bfloat16().view(torch.uint8).numpy().tobytes()
        assert not used.launches
    file.unlink()
    with pytest.raises(PeerRefused):
        BaseReader(lambda fragment: file).read(0, name, tensor, slice(2, 9), torch.bfloat16)

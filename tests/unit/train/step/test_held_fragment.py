"""A fragment whose weights are in main memory, and on a device while it computes."""

from contextlib import contextmanager

import torch

from swarm.codec import transfer
from swarm.codec.transfer import Copier
from swarm.config import TrainConfig
from swarm.model.fragments import FragmentSpec, TensorSpec
from swarm.train.step.held_fragment import OffloadedFragment


def test_weights_return_from_the_device_only_under_the_lock_of_the_rounds(monkeypatch):
    monkeypatch.setattr(transfer, "to_device", lambda values, device: values.clone())
    weight = torch.nn.Parameter(torch.zeros(4, 4))
    spec = FragmentSpec(0, (0, 1), (TensorSpec("weight", (4, 4), needs_more_bits=False),))
    fragment = OffloadedFragment(spec, {"weight": weight}, TrainConfig(), 32, Copier(torch.device("cpu")))
    has_changed = []

    @contextmanager
    def lock():
        has_changed.append(bool(weight.any()))
        yield
        has_changed.append(bool(weight.all()))

    fragment.prefetch(will_step=True, with_low_bits=False)
    fragment.load_on_device()
    fragment.weights["weight"].grad = torch.ones(4, 4)
    fragment.step(0.1, lock())
    fragment.unload_from_device()
    fragment.finish_copies()
    assert has_changed == [False, True]

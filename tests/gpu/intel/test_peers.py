"""Real peers on the stand-in as an Intel GPU."""

import pytest
import torch

from swarm.host.hardware.device import choose_device, free_device_bytes
from swarm.model.compute.autocast import fast_half_dtype
from tests.gpu.support import train_alone, train_in_stages

XPU = torch.device("xpu")


def test_auto_selects_the_intel_gpu():
    assert choose_device("auto", 0)[0] == XPU


def test_an_integrated_gpu_gets_half_of_the_free_main_memory(monkeypatch):
    def get_memory_info(index):
        raise RuntimeError("The device doesn't support querying the available free memory")

    monkeypatch.setattr(torch.accelerator, "get_memory_info", get_memory_info)
    monkeypatch.setattr("swarm.host.hardware.device.available_bytes", lambda: 6_000_000_000)
    assert free_device_bytes(XPU, None) == 3_000_000_000


@pytest.mark.nightly
def test_a_peer_trains_in_16_bits_validates_and_resumes(folder):
    train_alone(folder, "xpu", lora=True)
    assert fast_half_dtype(XPU) == torch.bfloat16


@pytest.mark.slow
def test_a_stage_trains(folder):
    train_in_stages(folder, "xpu", "cpu")

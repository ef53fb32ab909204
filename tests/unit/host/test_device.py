"""Devices and free memory: every choice has its reason, every refusal its way out."""

import math
import warnings

import psutil
import pytest
import torch

from swarm.errors import ConfigError
from swarm.host.hardware import sensors
from swarm.host.hardware.device import available_bytes, choose_device, is_out_of_memory
from swarm.host.hardware.device_timing import product_seconds
from tests.systems import posix_only

CPU = torch.device("cpu")
no_cuda = pytest.mark.skipif(torch.cuda.is_available(), reason="this computer has a CUDA device")
no_mps = pytest.mark.skipif(torch.backends.mps.is_available(), reason="this computer has an Apple GPU")


@pytest.fixture(autouse=True)
def threads_as_before():
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


def test_the_cpu_is_always_there():
    assert choose_device("cpu", 2) == (CPU, "2 threads (--device cpu)")


def test_threads_are_set_and_shown():
    _, reason = choose_device("cpu", 1)
    assert torch.get_num_threads() == 1
    assert reason.startswith("1 thread (")


def test_zero_threads_leaves_torch_as_it_is():
    torch.set_num_threads(1)
    assert choose_device("cpu", 0)[1].startswith("1 thread (")
    assert torch.get_num_threads() == 1


def test_the_cpu_with_a_number_is_the_cpu():
    assert choose_device("cpu:0", 2) == (CPU, "2 threads (--device cpu:0)")


def test_auto_gives_a_device_that_computes_and_says_why():
    device, reason = choose_device("auto", 0)
    assert torch.ones(2, device=device).sum().item() == 2
    assert reason.endswith(")")


@no_cuda
@no_mps
def test_auto_on_a_computer_without_gpu_says_why_it_took_the_cpu():
    device, reason = choose_device("auto", 0)
    assert device == CPU
    assert "without CUDA" in reason or "no CUDA device" in reason


@no_cuda
@pytest.mark.parametrize("name", ["cuda", "cuda:0", "cuda:7"])
def test_an_absent_gpu_is_a_usage_error_that_shows_the_way_out(name):
    with pytest.raises(ConfigError) as caught:
        choose_device(name, 0)
    assert name in caught.value.what
    assert "CUDA" in caught.value.why
    assert "--device auto" in caught.value.do


@no_mps
def test_an_absent_apple_gpu_is_a_usage_error():
    with pytest.raises(ConfigError, match="--device mps"):
        choose_device("mps", 0)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
def test_a_gpu_is_taken_and_one_too_many_is_not():
    device, reason = choose_device("cuda:0", 0)
    assert device == torch.device("cuda:0") and torch.cuda.get_device_name(0) in reason
    with pytest.raises(ConfigError) as caught:
        choose_device(f"cuda:{torch.cuda.device_count()}", 0)
    assert "cuda:0" in caught.value.why


def test_free_memory_is_at_most_the_total():
    assert 0 < available_bytes() <= psutil.virtual_memory().total


@pytest.fixture
def nvidia_smi_of_wsl(tmp_path, monkeypatch):
    """It is not on the PATH, and notes its arguments."""
    program = tmp_path / "nvidia-smi"
    program.write_text(f'#!/bin/sh\necho "$@" > {tmp_path}/arguments\necho "GeForce GTX 1660, 550.54"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "nothing"))
    monkeypatch.setattr(sensors, "WSL_FOLDER", str(tmp_path))
    return tmp_path / "arguments"


@no_mps
@posix_only("shell scripts")
@pytest.mark.parametrize("cuda, words", [(None, "built without CUDA"), ("13.0", "driver on your system is too old")])
def test_a_gpu_that_is_present_and_not_used_is_named_with_the_reason(nvidia_smi_of_wsl, monkeypatch, cuda, words):
    def is_available():
        warnings.warn("CUDA initialization: The NVIDIA driver on your system is too old. Please update", stacklevel=1)
        return False

    monkeypatch.setattr(torch.version, "cuda", cuda)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: cuda and torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "is_available", is_available)
    device, reason = choose_device("auto", 0)
    assert device == CPU and "GeForce GTX 1660 with driver 550.54 is not used" in reason and words in reason


@no_mps
@pytest.mark.parametrize("kind, hip, build", [("cuda", "7.2", "ROCm"), ("xpu", None, "XPU")])
def test_a_build_for_amd_or_intel_without_a_gpu_says_so(monkeypatch, kind, hip, build):
    monkeypatch.setattr(torch.version, "hip", hip)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device(kind))
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    device, reason = choose_device("auto", 0)
    assert device == CPU and f"torch finds no {build} device" in reason
    with pytest.raises(ConfigError, match=f"--device {kind}:1 cannot be used"):
        choose_device(f"{kind}:1", 0)


def test_products_are_timed():
    assert 0 < product_seconds(CPU, torch.float32, features=16) < math.inf


@posix_only("shell scripts")
def test_a_peer_that_sees_one_gpu_asks_who_uses_that_one(nvidia_smi_of_wsl, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    sensors.other_gpu_user("cuda")
    assert nvidia_smi_of_wsl.read_text().split()[-2:] == ["--id", "3"]


def test_running_out_of_memory_is_told_from_other_errors():
    with pytest.raises(RuntimeError) as caught:
        torch.empty(2**60, dtype=torch.uint8)
    assert is_out_of_memory(caught.value) and is_out_of_memory(RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED"))
    assert not is_out_of_memory(RuntimeError("CUDA error: an illegal memory access was encountered"))

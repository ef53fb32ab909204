"""On Apple's GPU only the training thread launches kernels, and running out of memory is noticed."""

import os

import pytest
import torch

from swarm.host.hardware.device import choose_device
from swarm.pipeline.graphs import RandomState
from swarm.testing.gpu import kernels
from swarm.train.checks.device_check import measure_precision
from swarm.train.optim import moments
from swarm.train.step import fragment_set
from tests.gpu.support import (
    BATCH,
    check_second_moment_floor,
    error,
    gradient_of,
    prepared,
    run_file,
    short_device_check,
    tiny_run,
    train_alone,
    train_in_stages,
)
from tests.swarm.support import peers_in_process, wait_until
from tests.unit.train.step.support import step_fragment


def test_auto_takes_it_and_frees_cached_memory_below_the_hard_limit(monkeypatch):
    monkeypatch.delenv("PYTORCH_MPS_LOW_WATERMARK_RATIO", raising=False)
    assert choose_device("auto", 0)[0] == torch.device("mps")
    assert float(os.environ["PYTORCH_MPS_LOW_WATERMARK_RATIO"]) < 1


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("capability, dtype, bound", [(8, "bfloat16", 0.03), (7, "float16", 0.003)])
def test_training_uses_16_bits_if_that_is_faster(meter, capability, dtype, bound, lora):
    meter.capability, run = capability, tiny_run(lora=lora)
    measure_precision(torch.device("mps"))
    _, inner, mode = prepared(run, "mps")
    assert f" {dtype}" in mode.description
    assert 1e-5 < error(gradient_of(inner), gradient_of(prepared(run, "cpu")[1])) < bound


def test_the_cache_is_emptied_periodically(monkeypatch):
    emptied = []
    monkeypatch.setattr(fragment_set, "METAL_CACHE_STEPS", 2)
    monkeypatch.setattr(torch.mps, "empty_cache", lambda: emptied.append(True))
    _, inner, _ = prepared(tiny_run(), "mps")
    for _ in range(5):
        inner.forward_backward(BATCH)
        inner.step(1e-3)
    assert len(emptied) == 2
    for index in inner.fragments:
        step_fragment(
            inner.fragments, index, {name: torch.ones_like(one) for name, one in inner.parameters.items()}, 1e-3
        )
    assert len(emptied) == 3, "a stage's steps count too"


def test_no_temporary_tensor_is_copied_asynchronously(monkeypatch):
    copies, waits = [], kernels._waits
    monkeypatch.setattr(kernels, "_waits", lambda *call: copies.append(call[:2]) or waits(*call))
    gradient_of(prepared(tiny_run(lora=True), "mps")[1])
    assert {args[2:] == (True,) for name, args in copies if name == "copy_" and args[1].is_cpu} == {False}


def test_a_stage_draws_the_same_dropout_masks_again():
    values = torch.ones(64, device="mps")
    state = RandomState(values.device)
    first = torch.nn.functional.dropout(values)
    with state.restored():
        assert torch.equal(torch.nn.functional.dropout(values), first)
    assert not torch.equal(torch.nn.functional.dropout(values), first)


@pytest.mark.nightly
def test_a_peer_trains_validates_and_resumes(folder, meter):
    """The stages below train all weights."""
    with meter.measure() as used:
        train_alone(folder, "mps", lora=True)
    assert not used.wrong_threads


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("devices", [("mps", "cpu"), ("cpu", "mps")])
def test_a_stage_trains(folder, meter, devices):
    with meter.measure() as used:
        train_in_stages(folder, *devices)
    assert not used.wrong_threads


@pytest.mark.nightly
def test_a_fragment_is_loaded_while_the_peer_trains(folder, meter):
    """A newcomer with a part of the model starts with one fragment."""
    with peers_in_process() as make, short_device_check(), meter.measure() as used:
        first = make(folder / "first", new_swarm=True, run=run_file(folder, layers=3))
        first.join()
        first.participant.start_averaging()
        second = make(folder / "second", initial_peers=first.maddrs, device="mps", fragments="1:3")
        second.join()
        assert len(second.tips()) == 1
        second.participant.start()
        wait_until(lambda: len(second.tips()) == 2 or used.wrong_threads, timeout_s=100, what="the other fragment")
    assert not used.wrong_threads


def test_running_out_of_memory_splits_the_batch(meter):
    said = []
    _, inner, _ = prepared(tiny_run(lora=True), "mps", said.append)
    with meter.measure() as used:
        exact = gradient_of(inner, BATCH)
    with meter.limited(int(0.8 * (used.peak_bytes - meter.allocated_bytes))):
        assert error(gradient_of(inner, BATCH), exact) < 1e-5
    assert len(said) == 1 and "out of memory" in said[0]


@pytest.mark.slow
def test_8_bit_moments_have_their_floor_without_the_compiled_code_of_bitsandbytes(monkeypatch):
    monkeypatch.setattr(moments._bitsandbytes(), "quantize_blockwise", pytest.fail)
    check_second_moment_floor("mps")

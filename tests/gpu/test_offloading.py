"""Layers that a GPU offloads, and stages that stream their base."""

import threading
from contextlib import contextmanager
from dataclasses import replace

import pytest
import torch

from swarm.codec import transfer
from swarm.data.base.batch import Batch
from swarm.model.compute import loss_scale
from swarm.model.lora import frozen_tensors, is_frozen_matrix_name
from swarm.train.memory.memory_modes import MemoryMode, NextMode
from swarm.train.step.held_fragment import OffloadedFragment
from tests.seeds import slow
from tests.unit.train.step.cases import CASES, LLAMA, PLAIN, run_of
from tests.unit.train.step.support import WAYS, Holder, losses_of
from tests.unit.train.step.test_ways import RELEASED

GPU = torch.device("cuda")
WIDE = LLAMA | {"hidden_size": 128, "intermediate_size": 256}


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "way, case, capability, mode, tolerance",
    [
        ("offloaded", "adamw", 6, {"offloads_inputs": True}, 1e-4),
        slow("offloaded", "dropout", 6, {}, 1e-2),
        slow("offloaded", "lora", 6, {}, 1e-4),
        slow("offloaded", "muon", 8, {"uses_bf16": True, "optimizer_bits": 8}, 1e-2),
        slow("offloaded", "prefix", 7, {"widens_weights": True, "autocast": True}, 2e-3),
        slow("offloaded stages", "prefix", 8, {"uses_bf16": True, "offloads_inputs": True}, 1e-2),
        slow("offloaded stages", "muon", 7, {"autocast": True}, 2e-3),
    ],
)
def test_offloaded_fragments_have_the_released_losses(meter, way, case, capability, mode, tolerance):
    meter.capability = capability
    run, batch, rows = CASES[case]
    trained = WAYS[way](run, rows, device=GPU, **mode)
    assert losses_of(trained, batch, 3) == pytest.approx(RELEASED[case]["whole"][:3], rel=tolerance)
    for holder in trained.holders:
        assert all(tensor.is_cpu for fragment in holder.step.fragments.values() for tensor in fragment.state())
        assert not holder.warnings


def test_copies_run_beside_the_step_and_write_only_under_the_lock(monkeypatch):
    holder = Holder(run_of(), device=GPU, offloads_layers=True, uses_bf16=True, optimizer_bits=0)
    versions = [holder.weights()]
    buffers = []
    allocate = transfer.staging_buffer

    def staging_buffer(length, dtype):
        buffers.append((threading.current_thread(), length * dtype.itemsize))
        return allocate(length, dtype)

    @contextmanager
    def weights_lock(index):
        assert torch.equal(holder.weights(), versions[-1])
        yield
        versions.append(holder.weights())

    monkeypatch.setattr(transfer, "staging_buffer", staging_buffer)
    monkeypatch.setattr(transfer, "PINNED_BYTES", 2**14)
    holder.books.weights_lock = weights_lock
    holder.updates.train(holder.step, PLAIN)
    assert len(torch.stack(versions).unique(dim=0)) == 4 and torch.equal(holder.weights(), versions[-1])
    threads, sizes = zip(*buffers, strict=True)
    assert threading.current_thread() not in threads and max(sizes) == 2**14


@pytest.mark.nightly
def test_the_gradient_of_a_large_table_is_summed_without_a_copy_in_fp32(meter, monkeypatch):
    run = run_of(WIDE | {"vocab_size": 8192})
    table_values = 8192 * 128
    peaks = []
    gradients = []
    for threshold in (table_values, table_values - 1):
        monkeypatch.setattr("swarm.pipeline.span.LARGE_TABLE_VALUES", threshold)
        holder = Holder(run, device=GPU, offloads_layers=True, uses_bf16=True, optimizer_bits=0, forward_sequences=1)
        before = meter.allocated_bytes
        with monkeypatch.context() as patch, meter.measure() as used:
            patch.setattr(OffloadedFragment, "step", lambda fragment, *_: gradients.append(gradients_of(fragment)))
            holder.updates.train(holder.step, PLAIN)
        peaks.append(used.peak_bytes - before)
    assert peaks[0] - peaks[1] > 2 * table_values
    torch.testing.assert_close(gradients[: run.fragments], gradients[run.fragments :], rtol=0, atol=0)


def gradients_of(fragment):
    return [weight.grad.cpu() for weight in fragment.weights.values()]


def test_the_peak_on_the_gpu_does_not_grow_with_the_layers(meter):
    peaks = []
    for layers in (4, 8):
        run = replace(run_of(WIDE | {"num_hidden_layers": layers}), fragments=layers)
        holder = Holder(run, device=GPU, offloads_layers=True, uses_bf16=True, offloads_inputs=True)
        before = meter.allocated_bytes
        with meter.measure() as used:
            holder.step.train(PLAIN, 0.01)
        peaks.append(used.peak_bytes - before)
    # The next fragment may or may not have arrived at the moment of the peak.
    assert abs(peaks[1] - peaks[0]) < 1.1 * sum(one.nbytes for one in holder.step.fragments[1].state())


@pytest.mark.nightly
def test_inputs_move_to_main_memory_if_the_gpu_gets_fuller(meter):
    run = replace(run_of(LLAMA | {"num_hidden_layers": 8}), fragments=8)
    batch = Batch(torch.randint(64, (4, 256), generator=torch.Generator().manual_seed(0)))
    holder = Holder(run, device=GPU, offloads_layers=True, optimizer_bits=0, forward_sequences=1)
    step = holder.step
    step.compute.oom_splitter.next_mode = NextMode(
        MemoryMode(offloads_layers=True), lambda: step.stage.model, step.fragments
    )
    before = meter.allocated_bytes
    with meter.measure() as used:
        loss = step.run(batch, lambda complete: None).loss
    two_layers_bytes = 2 * batch.numel() * LLAMA["hidden_size"] * 4
    with meter.limited(used.peak_bytes - before - two_layers_bytes):
        assert step.run(batch, lambda complete: None).loss == loss
    assert holder.warnings == ["out of memory: continuing with the inputs of the layers in main memory"]


def test_stages_stream_their_base(meter):
    meter.capability = 6
    run, batch, rows = CASES["lora"]
    stages = WAYS["stages"](run, rows, device=GPU, streamed_layers=4, recompute=True)
    assert losses_of(stages, batch, 2) == pytest.approx(RELEASED["lora"]["whole"][:2], rel=1e-4)
    for holder in stages.holders:
        frozen = frozen_tensors(holder.step.stage.model)
        assert {tensor.device.type for name, tensor in frozen if is_frozen_matrix_name(name)} == {"cpu"}


@pytest.mark.nightly
def test_an_overflow_in_the_middle_of_a_step_counts_each_fragment_once(meter, monkeypatch):
    meter.capability = 7
    monkeypatch.setattr(loss_scale, "MAX_SCALE", 2.0**24)
    run, batch, _ = CASES["prefix"]
    holder = Holder(run, device=GPU, offloads_layers=True, autocast=True)
    assert holder.updates.train(holder.step, batch).is_finite and holder.step.compute.precision.scale < 2.0**24
    assert [told[0] for told in holder.books.told] == [2, 1, 0] and holder.weights().isfinite().all()

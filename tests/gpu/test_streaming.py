"""A frozen base that is streamed from main memory."""

import dataclasses
import weakref

import pytest
import torch

from swarm.codec import transfer
from swarm.config import PeerConfig
from swarm.events import Check
from swarm.model.base import streaming, tables
from swarm.model.lora import adapters_off, frozen_tensors
from swarm.train.held_model import build_held_model
from swarm.train.memory import mode_selector
from swarm.train.memory.memory_modes import memory_modes
from swarm.train.step.training_step import TrainingStep
from tests.gpu.support import BATCH, LLAMA, error, gradient_of, tiny_run, train_alone

GPU = torch.device("cuda")
MIXTRAL = {**LLAMA, "model_type": "mixtral", "num_local_experts": 2}


def prepared(streamed_layers, *, config=LLAMA, base="nf4", tokens=()):
    run = tiny_run(lora=True, config={**config, "num_hidden_layers": 4})
    ranks = {"expert_rank": 2, "correction_rank": 8} if config is MIXTRAL else {}
    lora = dataclasses.replace(run.model.lora, base=base, tokens=list(tokens), **ranks)
    run = dataclasses.replace(run, model=dataclasses.replace(run.model, lora=lora))
    mode = next(mode for mode in memory_modes(run, PeerConfig(), GPU, round_bytes=0) if mode.recompute)
    held = build_held_model(run, device=GPU, streamed_layers=streamed_layers)
    held.model.to(GPU)
    mode.prepare_model(held.model)
    return held, TrainingStep(held.stage, held.fragments, run, autocast=mode.autocast)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "config, base, blocks", [(LLAMA, "bf16", 3), pytest.param(MIXTRAL, "nf4", 4, marks=pytest.mark.slow)]
)
def test_training_and_inference_give_the_same_bits(config, base, blocks):
    found = []
    for streamed_layers in (0, blocks):
        held, inner = prepared(streamed_layers, config=config, base=base)
        on_host = {name.split(".")[2] for name, tensor in frozen_tensors(held.model) if tensor.is_cpu}
        assert on_host == set("0123"[4 - streamed_layers :])
        gradient_of(inner)
        inner.step(0.01)
        with torch.no_grad(), adapters_off(held.model):
            logits = held.model(input_ids=BATCH.tokens.to(GPU)).logits.cpu()
        weight = held.model.model.layers[3].self_attn.q_proj.weight
        found.append((gradient_of(inner), logits, weight.cpu()))
    torch.testing.assert_close(*found, rtol=0, atol=0)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("is_tied", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_head_is_streamed_last_unless_it_is_the_embedding(monkeypatch, is_tied):
    monkeypatch.setattr(tables, "COMPACT_TABLE_VALUES", 0)
    found = []
    for layers in (0, 5):
        held, inner = prepared(layers, config={**LLAMA, "tie_word_embeddings": is_tied}, tokens=[3, 700])
        assert held.model.lm_head.weight.is_cpu == (layers == 5 and not is_tied) and held.model.device.type == "cuda"
        with torch.no_grad():
            logits = held.model(input_ids=BATCH.tokens.to(GPU)).logits.cpu()
        found.append((inner.forward_backward(BATCH), logits, gradient_of(inner)))
    torch.testing.assert_close(found[0][:2], found[1][:2], rtol=0, atol=0)
    assert error(found[1][2], found[0][2]) < 0.02  # the slices' gradients are rounded to bfloat16 one by one


def test_each_block_is_copied_ahead_of_its_use(monkeypatch):
    held, inner = prepared(4)
    streamer, log = held.model.model.layers[0].mlp.up_proj.base.fetch.func.__self__, []
    gradient_of(inner)
    load, to_device = streamer._load, streamer._copier.to_device
    numbers = {id(sources): number for number, sources in enumerate(streamer._sources)}

    def noted_load(block):
        log.append(f"has {block}")
        return load(block)

    def noted_copy(sources):
        log[-1] = f"copies {numbers[id(sources)]}"
        return to_device(sources)

    monkeypatch.setattr(streamer, "_load", noted_load)
    monkeypatch.setattr(streamer._copier, "to_device", noted_copy)
    gradient_of(inner)
    forward = ["has 1", "copies 2", "has 2", "copies 3", "has 3"]
    backward = ["has 2", "copies 1", "has 1", "copies 0", "has 0"]
    assert log == forward + backward


def test_a_copy_waits_for_the_kernels_that_may_use_the_memory_of_the_previous_layer(monkeypatch, meter):
    before, seen = meter.allocated_bytes, []
    monkeypatch.setattr(torch.cuda.Event, "synchronize", lambda event: seen.append(meter.allocated_bytes))
    [copy] = transfer.Copier(GPU).to_device([torch.ones(1024)]).result()
    assert seen[0] == before and meter.allocated_bytes == before + copy.nbytes


def test_a_block_whose_copy_has_run_out_of_memory_is_copied_again(meter):
    blocks = [torch.full((2**20,), float(number)) for number in range(3)]
    streamer = streaming._Streamer([[(values, None)] for values in blocks], GPU)
    total_bytes, meter.total_bytes = meter.total_bytes, meter.allocated_bytes + 1024
    with pytest.raises(torch.OutOfMemoryError):
        streamer.fetch(0, 0)
    meter.total_bytes = total_bytes
    assert [int(streamer.fetch(block, 0)[0][0]) for block in range(3)] == [0, 1, 2]


def test_a_refusal_to_pin_memory_changes_no_result(monkeypatch):
    exact, empty, refused = gradient_of(prepared(4)[1]), torch.empty, []

    def refusing(*args, pin_memory=False, **options):
        if pin_memory:
            refused.append(args)
            raise RuntimeError("CUDA error: out of memory")
        return empty(*args, **options)

    monkeypatch.setattr(torch, "empty", refusing)
    assert torch.equal(gradient_of(prepared(4)[1]), exact) and refused
    transfer.to_host(transfer.to_device(exact, GPU), back := torch.zeros_like(exact))
    assert torch.equal(back, exact)


def test_the_slots_are_freed_with_the_tensors(meter):
    values = torch.arange(1024.0)
    before = meter.allocated_bytes
    streaming.stream_blocks([[(values, None)], [(other := torch.ones(3), None)]], None, GPU)
    assert torch.equal(streaming.fetcher_of(values)()[0].cpu(), values)
    assert streaming.fetcher_of(other)()[0].tolist() == [1, 1, 1]
    assert meter.allocated_bytes - before == values.nbytes + streaming.ALIGNMENT_BYTES
    alive = weakref.ref(values)
    del values, other
    assert alive() is None and meter.allocated_bytes == before


@pytest.mark.nightly
def test_a_peer_trains_validates_is_scored_and_resumes(tmp_path, monkeypatch):
    def only_streaming(selector):
        yield next(one for one in selector._all() if one.memory_mode.recompute).with_mode(streamed_layers=2), 0

    counts, stream_blocks = [], streaming.stream_blocks
    monkeypatch.setattr(streaming, "stream_blocks", lambda *args: counts.append(len(args[0])) or stream_blocks(*args))
    monkeypatch.setattr(mode_selector.MemoryModeSelector, "_for_whole_model", only_streaming)
    events = train_alone(tmp_path, "cuda", lora=True, is_streamed=True)
    assert counts == [2, 2]
    assert any("2 layers streamed" in one.text for one in events if isinstance(one, Check))

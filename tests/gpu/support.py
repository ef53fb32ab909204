"""Tiny models and real peers on the stand-in GPU."""

import threading
from dataclasses import replace
from unittest import mock

import torch

from swarm.codec import activations
from swarm.codec.transfer import read_in_background
from swarm.config import DataConfig, LoraConfig, ModelConfig, PeerConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.validator import Validator
from swarm.events import Round, Validation, Warning
from swarm.host.hardware.retention import FULL_RETENTION
from swarm.model.lora import is_frozen_matrix_name
from swarm.train.checks import device_check
from swarm.train.held_model import build_held_model
from swarm.train.memory.memory_modes import memory_modes
from swarm.train.optim.moments import SMALLEST_SECOND_MOMENT, EightBitMoments
from swarm.train.step.training_step import TrainingStep
from tests.swarm.support import peers_in_process, wait_until, write_run

LLAMA = {
    "model_type": "llama",
    "num_hidden_layers": 2,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": 1024,
    "bos_token_id": 256,
    "eos_token_id": 256,
}
BATCH = Batch(torch.randint(1024, (2, 32), generator=torch.Generator().manual_seed(0)))


def tiny_run(*, lora=False, config=LLAMA, **train):
    model = ModelConfig(config, lora=LoraConfig(rank=4) if lora else None)
    train = TrainConfig(sequence_length=32, batch_sequences=2, **train)
    return RunConfig("test", model, DataConfig(stdlib=True), fragments=2, train=train)


def prepared(run, device, warn=lambda text: None):
    """(model, optimizer, mode) as a peer with enough memory has them."""
    mode = next(memory_modes(run, PeerConfig(), torch.device(device), round_bytes=0))
    mode = replace(mode, retention=FULL_RETENTION)
    held = build_held_model(run)
    held.model.to(device)
    mode.prepare_model(held.model)
    return held, TrainingStep(held.stage, held.fragments, run, autocast=mode.autocast, warn=warn), mode


def flat(gradients):
    return torch.cat([gradient.flatten().cpu() for gradient in gradients])


def gradient_of(inner, batch=BATCH):
    inner.forward_backward(batch)
    return flat(parameter.grad for parameter in inner.parameters.values())


def error(gradient, exact):
    return float((gradient - exact).norm() / exact.norm())


def run_file(folder, *, lora=False, layers=2):
    model = {"config": {**LLAMA, "num_hidden_layers": layers}} | ({"lora": {"rank": 4}} if lora else {})
    train = {"batch_sequences": 2, "warmup_tokens": 0, "total_tokens": 80_000}
    averaging = {"tokens_per_round": 256}
    return str(write_run(folder, model=model, fragments=layers, train=train, averaging=averaging))


def events_of(peer, kind):
    return [event for event in peer.events if isinstance(event, kind)]


def wait_for_rounds(peer, count):
    def is_done():
        assert peer.participant.trainer.error is None
        return len(events_of(peer, Round)) >= count

    wait_until(is_done, timeout_s=200, what=f"{count} rounds")


def short_device_check():
    """The long rows of its third case would take most of a peer's time. test_device_choice.py has them."""
    return mock.patch.object(device_check, "CHECK_CASES", device_check.CHECK_CASES[:1])


def train_alone(folder, device, *, lora, is_streamed=False):
    """Start, train, validate, leave, score, and resume. Returns the first peer's events."""
    with peers_in_process() as make, short_device_check():
        peer = make(folder / "home", new_swarm=True, run=run_file(folder, lora=lora), device=device)
        peer.join()
        for name, tensor in peer.participant.tensors(0).items():
            assert tensor.device.type == ("cpu" if is_streamed and is_frozen_matrix_name(name) else device)
        peer.participant.start()
        with Validator(peer.participant):
            wait_until(lambda: events_of(peer, Validation), timeout_s=200, what="a validation")
            wait_for_rounds(peer, 2)
            peer.participant.leave()
        evaluator, states = Evaluator(peer.participant), peer.participant.averager.states()
        evaluator.measure_result(states)
        (loss,) = evaluator.scorecard(states).scores
        assert loss.before is not None and loss.before != loss.after
        tips = peer.tips()
        peer.close()
        again = make(folder / "home", device=device)
        again.join()
        assert again.tips() == tips
        again.participant.start()
        wait_for_rounds(again, 1)
        assert not events_of(peer, Warning) + events_of(again, Warning)
    assert "training" not in [thread.name for thread in threading.enumerate()]
    return peer.events


def train_in_stages(folder, first_device, second_device):
    with peers_in_process() as make, short_device_check():
        first = make(folder / "first", new_swarm=True, run=run_file(folder), device=first_device, fragments="0:1")
        first.join()
        first.participant.start_averaging()
        second = make(folder / "second", initial_peers=first.maddrs, device=second_device, fragments="1:2")
        second.join()
        second.participant.start()
        first.participant.start_training()
        for peer in (first, second):
            wait_for_rounds(peer, 2)
        assert first.participant.trainer.loss < 7.0


def check_activation_codec(device):
    values = torch.randn(2, 40, 64, generator=torch.Generator().manual_seed(0)) + 5
    values[:, 0] *= 30
    data = read_in_background(lambda computed: activations.encode(computed, 7), values.to(device)).result()
    decoded = activations.decode(data, values.shape, 7, device=torch.device(device))
    assert decoded.device.type == device
    assert (decoded.cpu() - values).norm() < 0.01 * values.norm()
    assert torch.allclose(decoded.cpu(), activations.decode(data, values.shape, 7), atol=1e-2)


def check_second_moment_floor(device):
    """One channel is far larger than the others of its block, and the last block is not full."""
    second = torch.full((4100,), 1e-10)
    second[::256] = 1.0
    found = []
    for values in (second, second.to(device)):
        moments = EightBitMoments(values)
        moments.write(0, values, values)
        found.append(moments.read(0, len(values))[1].cpu())
    assert found[1].min() >= 0.9 * SMALLEST_SECOND_MOMENT and torch.allclose(*found, atol=0)

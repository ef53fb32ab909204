"""The ways in which a model can train, and an averager that only takes notes."""

from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import torch
from transformers import AttentionInterface

from swarm.averaging.gate import Gate
from swarm.averaging.state.control import NO_CHANGES
from swarm.model.compute import split_bf16
from swarm.train.held_model import CPU, build_held_model
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.optim.step_size import OwnStep
from swarm.train.serving import stage_compute
from swarm.train.stage_steps import steps_class
from swarm.train.step.training_step import TrainingStep
from swarm.train.updates import Updates
from tests.unit.train.step.cases import RATE, STEPS


class Books:
    def __init__(self):
        self.told = []
        self.gate = Gate()
        self.discards = defaultdict(int)
        self.standby = SimpleNamespace(duty="training")

    def trained_fragment(self, fragment, tokens, gradients=None):
        self.told.append((fragment, tokens, gradients or {}))

    def weights_lock(self, fragment):
        return nullcontext()

    def learning_rate(self):
        return RATE

    def ledgers(self):
        return {index: SimpleNamespace(num_discards=count) for index, count in self.discards.items()}

    def changes(self):
        return NO_CHANGES


class Holder:
    """What a peer's training thread works with."""

    def __init__(self, run, part=None, *, device=CPU, trials=None, **mode):
        mode = MemoryMode(adapters=run.model.lora is not None, **mode)
        held = build_held_model(
            run, part=part, device=mode.weights_device(device), streamed_layers=mode.streamed_layers
        )
        mode.prepare_model(held.model, device)
        self.warnings = []
        options = mode.step_options(device) | {"warn": self.warnings.append, "trials": trials}
        self.step = TrainingStep(held.stage, held.fragments, run, **options)
        self.books = Books()
        self.compute = stage_compute(self.step, uses_trees=True)
        self.updates = Updates(run, self.step.fragments, self.books, self.books)
        self.books.context = self.compute  # it is told of writes
        size = OwnStep(run, held.model.config.hidden_size, most_rows=mode.step_sequences)
        self.steps = steps_class(run)(run, self.updates, self.compute, self.books, size)
        self.compute.gradients.subscribe(self.steps.step_due)
        self.span = {"start": held.fragments[0].index, "end": held.fragments[-1].index + 1}

    def weights(self):
        return torch.cat([split_bf16.read_fp32(one, 0, one.numel()).cpu() for one in self.step.parameters.values()])


class Whole:
    def __init__(self, run, rows, **mode):
        self.holders = [Holder(run, forward_sequences=rows, **mode)]

    def train(self, batch):
        (holder,) = self.holders
        return holder.updates.train(holder.step, batch).loss


class Stages:
    def __init__(self, run, rows, **mode):
        self.holders = [Holder(run, (index, index + 1), **mode) for index in range(run.fragments)]
        self._rows = rows

    def train(self, batch, *, confirms=True):
        *earlier, last = self.holders
        total = 0.0
        for key, part in enumerate(batch.split(self._rows)):
            values = part.tokens
            options = {"ids": part.tokens, "tokens": part.numel(), "segments": part.segments}
            for holder in earlier:
                values = holder.compute.forward(key, values, **options, **holder.span)
            loss, gradient = last.compute.loss(key, values, **options, **last.span)
            for holder in reversed(earlier):
                gradient = holder.compute.backward(key, gradient)
            for holder in self.holders:
                (holder.compute.gradients.accumulate if confirms else holder.compute.forget)(key)
            total += loss * last.step.loss.count(part)
        return total / last.step.loss.count(batch)


WAYS = {
    "resident": Whole,
    "offloaded": partial(Whole, offloads_layers=True),
    "stages": Stages,
    "offloaded stages": partial(Stages, offloads_layers=True),
}


def losses_of(way, batch, steps=STEPS):
    torch.manual_seed(0)
    return [way.train(batch) for _ in range(steps)]


def step_fragment(fragments, index, gradients, rate):
    with fragments.with_gradients(index, gradients):
        return fragments.step(rate, [index])


def scale_attention_gradients(monkeypatch, factors, applies):
    """Multiply the gradients of queries, keys and values if `applies(query)`. The forward pass stays right."""
    attention = AttentionInterface._global_mapping["sdpa"]

    def wrong(module, *tensors, **options):
        pairs = zip(tensors[:3], factors if applies(tensors[0]) else (1, 1, 1), strict=True)
        scaled = [one.detach() + factor * (one - one.detach()) for one, factor in pairs]
        return attention(module, *scaled, *tensors[3:], **options)

    monkeypatch.setitem(AttentionInterface._global_mapping, "sdpa", wrong)

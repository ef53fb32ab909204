"""The work that every system is given: swarm's own model, text, inner optimizer and schedule, on one torch thread. Only
the averaging differs. In all systems, the schedule follows the swarm's tokens, and gradients are clipped per
fragment."""

from __future__ import annotations

import os
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

from benches.documents import load_documents, tokenise_documents
from benches.systems.system import THREADS
from swarm.averaging.state.outer_step import learning_rate
from swarm.config import RunConfig, load_run
from swarm.data.stream.concatenated_stream import ConcatenatedStream, held_out_windows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.host.hardware.malloc import keep_freed_memory
from swarm.model.loss import held_out_loss
from swarm.train.holding.held_model import build_held_model
from swarm.train.optim.adamw import adamw, ramp
from swarm.train.step.training_step import TrainingStep

HELD_OUT_SEQUENCES = 400


class Workload:
    """One peer's share of a run."""

    def __init__(self, run_file: Path, *, number: int, until_tokens: int | None) -> None:
        torch.set_num_threads(THREADS)
        keep_freed_memory()
        self.run = load_run(run_file)
        held = build_held_model(self.run)
        self.model, self.fragments = held.model, held.fragments
        self.inner = TrainingStep(held.stage, self.fragments, self.run)
        train, _ = load_documents(self.run.data, cache=run_file.parent / "cache")
        self._stream = ConcatenatedStream(
            tokenise_documents(train, load_tokenizer(self.run)),
            sequence_length=self.run.train.sequence_length,
            seed=self.run.seed,
            reader=f"peer-{number}",
        )
        self.step_tokens = self.run.train.batch_sequences * self.run.train.sequence_length
        """Tokens in one inner step of one peer"""
        total = self.run.train.total_tokens
        self.end_tokens = total if until_tokens is None else min(total, until_tokens)
        """Swarm tokens at which training ends"""
        self.adamw = adamw(list(self.inner.parameters.values()), self.run.train)
        """one for all fragments: what torchft hooks into and hivemind sends to newcomers"""
        self._steps = 0

    def gradients(self) -> None:
        self.inner.forward_backward(self._stream.next_batch(self.run.train.batch_sequences))

    def rate(self, swarm_tokens: int) -> float:
        return learning_rate(self.run, swarm_tokens)

    def step(self, swarm_tokens: int) -> None:
        """An inner step like the product's. `swarm_tokens`: what the schedule goes by."""
        self.gradients()
        self.take_step(self.rate(swarm_tokens))

    def take_step(self, learning_rate: float) -> None:
        """Take a step with the existing gradients."""
        if self.inner.fragments.clip(self.inner.fragments):
            self._steps += 1
            for group in self.adamw.param_groups:
                group["lr"] = learning_rate * ramp(self._steps)
            self.adamw.step()

    def save(self, file: Path) -> None:
        save_weights(self.model, file)


def save_weights(model: torch.nn.Module, file: Path) -> None:
    temporary = file.with_suffix(f".{os.getpid()}.tmp")
    save_file({name: p.detach().contiguous() for name, p in model.named_parameters()}, temporary)
    os.replace(temporary, file)


def held_out(run: RunConfig, weights_file: Path) -> float:
    """Loss on the run's held-out text, nats a token, of weights that any of the systems has saved."""
    model = build_held_model(run).model
    weights = load_file(weights_file)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            parameter.copy_(weights[name])
    _, text = load_documents(run.data)
    tokens = tokenise_documents(text, load_tokenizer(run))
    sequences = held_out_windows(
        tokens, sequence_length=run.train.sequence_length, num_sequences_max=HELD_OUT_SEQUENCES
    )
    return held_out_loss(model, sequences)

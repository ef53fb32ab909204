"""One idea with one seed on the yardstick: a lock-step swarm, and the synchronous process that it is compared with."""

from __future__ import annotations

import functools
import time
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from benches.kept import Kept
from benches.options import changed
from benches.quality.lockstep import Alone, Simulation, started

from experiments.quality import loss_rounds
from experiments.quality.yardstick_text import TextAndTasks
from swarm.averaging.methods.diloco import expected_rounds, momentum_of
from swarm.averaging.methods.fine_tune import LORA_LEARNING_RATES
from swarm.averaging.state.layout import fragment_layout
from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig, TrainConfig
from swarm.errors import ConfigError
from swarm.model.architecture import architecture
from swarm.model.fragments import fragments_of
from swarm.model.skeleton import build_skeleton

HOPELESS_PERCENT = 15.0
"""A swarm is stopped at this gap in the middle of its run, where gaps are larger than at the end"""
WARMUP_SHARE, TRAINED_RATE = 0.03, 0.5
"""of the steps; of the learning rate, for a trained model"""
SECOND_SEED = 1000
"""Added to the seed of a run that continues another one, so that it reads other text"""

_text = functools.cache(TextAndTasks)


@dataclass(frozen=True)
class Size:
    """A GPT-J, and the learning rate of one process that trains it."""

    layers: int
    width: int
    vocabulary: int
    learning_rate: float

    def model(self, sequence_length: int) -> ModelConfig:
        return ModelConfig(
            {
                "model_type": "gptj",
                "n_layer": self.layers,
                "n_embd": self.width,
                "n_head": max(2, self.width // 64),
                "rotary_dim": 16,
                "n_positions": max(64, sequence_length),
                "vocab_size": self.vocabulary,
                "bos_token_id": 0,
                "eos_token_id": 0,
            }
        )


@dataclass(frozen=True)
class Pretrained:
    """A model of the hub or in a folder, with its tokenizer. All ideas start from its weights."""

    source: str
    learning_rate: float


SIZES = {"1M": Size(4, 128, 1024, 2e-3), "10M": Size(4, 384, 4096, 7e-4), "35M": Size(8, 528, 8192, 5e-4)}


@dataclass(frozen=True)
class Idea:
    ratio: float
    """times fewer bytes than bf16 data parallelism; the length of rounds follows from it"""
    peers: int = 4
    trained: bool = False
    """both sides start from the weights that the one process has at the end of its run from random weights"""
    length: int = 1
    """of both runs, in multiples of the yardstick's steps"""
    optimizer: str = "adamw"
    """of both sides"""
    lora: bool = False
    """both sides train adapters of a pretrained model, and data parallelism would send only those"""
    rate: float = 1.0
    """The peers' learning rate, as a multiple of the baseline's"""
    train: dict[str, Any] = field(default_factory=dict)
    """settings of the swarm, as in a run file"""
    averaging: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if min(self.ratio, self.peers, self.length) < 1:
            raise ConfigError("ratio, peers and length of an idea must be 1 or more")

    def baseline(self) -> Idea:
        return Idea(1, peers=1, trained=self.trained, length=self.length, optimizer=self.optimizer, lora=self.lora)

    def checkpoint(self) -> Idea:
        return Idea(1, peers=1, optimizer=self.optimizer)


@dataclass(frozen=True)
class Yardstick:
    """Settings that all trials share. Their figures are cached."""

    size: Size | Pretrained
    steps: int
    sequences: int
    """Total batch of all peers"""
    sequence_length: int
    kept: Kept
    device: torch.device
    quick: bool = False

    def run_of(self, idea: Idea, seed: int) -> RunConfig:
        """Raises ConfigError for settings that no run can have."""
        size, total = self.size, idea.length * self.steps * self.sequences * self.sequence_length
        rate: float
        if isinstance(size, Pretrained):
            model = ModelConfig(source=size.source, lora=LoraConfig() if idea.lora else None)
            rate = LORA_LEARNING_RATES if idea.lora else 1
        elif idea.lora:
            raise ConfigError("an idea with adapters needs a pretrained model", do="name one with --model")
        else:
            model, rate = size.model(self.sequence_length), TRAINED_RATE if idea.trained else 1
        train = TrainConfig(
            self.sequence_length,
            self.sequences,
            idea.optimizer,
            total_tokens=total,
            betas=(0.9, 0.998),
            learning_rate=size.learning_rate * idea.rate * rate,
            warmup_tokens=round(WARMUP_SHARE * total),
        )
        run = RunConfig("yardstick", model, DataConfig(stdlib=True), train=train)
        run = replace(run, fragments=min(run.fragments, architecture(run).get_text_config().num_hidden_layers))
        run = changed(run, {"train": idea.train, "averaging": idea.averaging}, seed=seed + SECOND_SEED * idea.trained)
        if idea.peers == 1:
            return run
        layouts = [fragment_layout(fragment) for fragment in fragments_of(run, build_skeleton(run))]
        row = loss_rounds.Row(idea.peers, idea.ratio, run.averaging.bits)
        run = loss_rounds.setup(run, row, layouts=layouts, before=0, sequences=self.sequences)
        if idea.trained and run.averaging.outer_momentum is None:  # the run config takes its weights for random ones
            momentum = momentum_of(expected_rounds(run), idea.optimizer)
            run = replace(run, averaging=replace(run.averaging, outer_momentum=momentum))
        return run

    def figures(self, idea: Idea, seed: int) -> dict[str, Any]:
        """Without "loss" if the run was stopped in its middle."""
        found = self.kept.figures(self._key(idea, seed))
        if found is None:
            found = self._measure(idea, seed)
            self.kept.keep(self._key(idea, seed), found)
        return found

    def _key(self, idea: Idea, seed: int) -> str:
        return f"{self.run_of(idea, seed).run_id} {idea.peers} {self.quick}"

    def _measure(self, idea: Idea, seed: int) -> dict[str, Any]:
        baseline = None if idea == idea.baseline() else self.figures(idea.baseline(), seed)
        start = self._checkpoint(idea.checkpoint(), seed) if idea.trained else None
        text = _text(
            vocabulary=self.size.source if isinstance(self.size, Pretrained) else self.size.vocabulary,
            sequence_length=self.sequence_length,
            sequences=8 if self.quick else 600,
            documents=4 if self.quick else None,
        )
        run, began = self.run_of(idea, seed), time.process_time()
        process = (Alone if idea.peers == 1 else Simulation)(
            run, num_peers=idea.peers, tokens=text.tokens, start=start, device=self.device, compiled=not self.quick
        )
        weights = loss_rounds.trained(process, until=run.train.total_tokens // 2, name=f"seed {seed}")
        found = {"middle_loss": text.loss(started(run, weights, 0, self.device).model)}
        if baseline and not gap_percent(found, baseline, "middle_loss") < HOPELESS_PERCENT:  # also if it is NaN
            return found
        weights = loss_rounds.trained(process, until=run.train.total_tokens, name=f"seed {seed}")
        held = started(run, weights, 0, self.device)
        if idea == idea.checkpoint():
            self.kept.keep_weights(self._key(idea, seed), weights)
        if isinstance(process, Simulation):
            ddp = idea.length * self.steps * loss_rounds.ddp_bytes(held.layouts.values(), idea.peers)
            found["less_than_ddp"] = ddp * idea.peers / process.bytes_sent
            found["rounds"] = min(ledger.state.version for ledger in process.peers[0].ledgers)
        found |= {"loss": text.loss(held.model), "right_percent": text.right_percent(held.model)}
        return found | {"cpu_s": round(time.process_time() - began)}

    def _checkpoint(self, idea: Idea, seed: int) -> dict[int, torch.Tensor] | None:
        if self.kept.weights(self._key(idea, seed)) is None:
            self.kept.keep(self._key(idea, seed), self._measure(idea, seed))
        return self.kept.weights(self._key(idea, seed))


def gap_percent(figures: dict[str, Any], baseline: dict[str, Any], of: str = "loss") -> float:
    return float(100 * (figures[of] / baseline[of] - 1))

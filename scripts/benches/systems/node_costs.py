"""One process of `bench.py node --part steps` or `--part memory`. It writes its figures to a file.

For the time of a step, the ranks train with and without swarm in turns, and no peer exists in a turn without it. The
run is too long to have a round. Times are means, so they include the periodic gathers and checks.
"""

import argparse
import contextlib
import json
import os
import resource
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import swarm
from benches.systems import process

RANK = int(os.environ.get("RANK", 0))
ENDLESS = 10**7
LAYER_WIDTH, MEMORY_STEPS = 1024, 40

type Loss = Callable[[nn.Module], torch.Tensor]


def digits() -> tuple[nn.Module, list[nn.Module], Loss]:
    """The model and the batch of examples/plain_loop.py."""
    model = nn.Sequential(
        *(nn.Conv2d(1, 16, 5, stride=2), nn.BatchNorm2d(16), nn.ReLU()),
        *(nn.Conv2d(16, 32, 3, stride=2), nn.BatchNorm2d(32), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(800, 128), nn.ReLU(), nn.Linear(128, 10)),
    )
    return model, [], lambda model: nn.functional.cross_entropy(model(torch.rand(32, 1, 28, 28)), torch.arange(32) % 10)


def adapters() -> tuple[nn.Module, list[nn.Module], Loss]:
    """The adapters and the batch of examples/trl_sft.py, on the shape of pythia-14m, with rows of 32 tokens."""
    from peft import LoraConfig, get_peft_model
    from transformers import GPTNeoXConfig, GPTNeoXForCausalLM

    shape = {"hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 6, "num_attention_heads": 4}
    base = GPTNeoXForCausalLM(GPTNeoXConfig(vocab_size=50304, **shape))
    model = get_peft_model(base, LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))

    def loss(model: nn.Module) -> torch.Tensor:
        tokens = torch.randint(50304, (4, 32))
        return model(input_ids=tokens, labels=tokens).loss

    return model, list(base.gpt_neox.layers), loss


def layers(count: int) -> tuple[nn.Module, list[nn.Module], Loss]:
    model = nn.Sequential(*(nn.Linear(LAYER_WIDTH, LAYER_WIDTH) for _ in range(count)))
    return model, list(model), lambda model: model(torch.randn(2, LAYER_WIDTH)).square().mean()


MODELS = {"digits": digits, "adapters": adapters}


class Loop:
    def __init__(self, parts: tuple[nn.Module, list[nn.Module], Loss], kind: str, steps: int) -> None:
        model, units, self._loss = parts
        for module in [*units, model] if kind == "fsdp" else []:
            fully_shard(module)
        self.model = nn.parallel.DistributedDataParallel(model) if kind == "ddp" else model
        self.optimizer: torch.optim.Optimizer = torch.optim.AdamW(self.model.parameters(), 1e-4)
        self._scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, steps)
        self._steps = steps

    def join(self, **options: Any) -> swarm.Optimizer:
        options |= {"steps": self._steps, "scheduler": self._scheduler}
        self.optimizer = swarm.Optimizer(self.model, self.optimizer, **options)
        return self.optimizer

    def train(self, steps: int) -> float:
        """Return the mean seconds of a step."""
        began = time.perf_counter()
        for _ in range(steps):
            self.optimizer.zero_grad()
            self._loss(self.model).backward()
            self.optimizer.step()
            self._scheduler.step()
        return (time.perf_counter() - began) / steps


def time_steps(options: argparse.Namespace) -> dict[str, list[float]]:
    times: dict[str, list[float]] = {"plain": [], "swarm": []}
    for turn in range(options.turns):
        for name in sorted(times, reverse=bool(turn % 2)):
            loop = Loop(MODELS[options.model](), options.kind, ENDLESS)
            with loop.join(run_name=f"turn-{turn}") if name == "swarm" else contextlib.nullcontext():
                loop.train(options.steps // 2)
                times[name].append(loop.train(options.steps))
    return times


def peak_memory(options: argparse.Namespace) -> dict[str, int]:
    """Train until the run is complete, together with a friend, whose kind is `whole`."""
    loop = Loop(layers(options.layers), options.kind, MEMORY_STEPS)
    is_friend = options.kind == "whole"
    with loop.join(join=process.published(options.folder / "invitation") if is_friend else None) as optimizer:
        if is_friend:
            process.publish(options.folder / "go", "")
        elif RANK == 0:
            process.publish(options.folder / "invitation", optimizer.invite())
        process.published(options.folder / "go")
        while not optimizer.is_finished:
            loop.train(1)
    values = sum(one.numel() for one in loop.model.parameters())
    return {"values": values, "peak_bytes": 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--name", required=True)
    parser.add_argument("--kind", choices=("ddp", "fsdp", "whole"), required=True)
    parser.add_argument("--model", choices=MODELS)
    parser.add_argument("--steps", type=int, help="of one turn")
    parser.add_argument("--turns", type=int)
    parser.add_argument("--layers", type=int, help="measure the memory of this many layers, in place of the time")
    options = parser.parse_args()
    if options.kind != "whole":
        dist.init_process_group("gloo")
    result = peak_memory(options) if options.layers else time_steps(options)
    (options.folder / f"{options.name}-{RANK}.json").write_text(json.dumps(result))
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()

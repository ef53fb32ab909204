"""Worker of step.py that takes inner steps in one way: `step_worker.py CASE WAY DEVICE`.

It answers each input line with a line of JSON: a number of seconds with the tokens per second, and "count" with the
operations of one step. The package `swarm` may be that of an older commit.
"""

from __future__ import annotations

import inspect
import json
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import FlopCounterMode
from transformers import AutoModelForCausalLM

from swarm.config import LoraConfig, ModelConfig, PeerConfig, RunConfig, TrainConfig, load_run
from swarm.data.base.batch import Batch
from swarm.host.presets import preset_path
from swarm.model import split_bf16
from swarm.model.architecture import architecture
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.oom_splitter import OomSplitter
from swarm.train.holding.held_model import build_held_model
from swarm.train.holding.plan.memory_modes import memory_modes  # the name that older commits have too

WAYS = ("peer", "peer-compiled", "plain", "plain-compiled")
RATE = 1e-4


@dataclass(frozen=True)
class Case:
    """A GPT-J, and how it is trained. Without layers: the demo."""

    layers: int = 0
    width: int = 0
    vocabulary: int = 257
    sequences: int = 4
    length: int = 128
    lora: bool = False
    """on nf4, with rows of four texts, of which three quarters are prompts"""
    sparing: bool = False
    """bfloat16 weights and 8-bit moments"""
    stage: bool = False
    """the first two blocks, recomputed, one sequence at a time"""

    def run(self) -> RunConfig:
        demo = load_run(preset_path("runs/demo.yaml"))
        if not self.layers:
            return demo
        config = dict(demo.model.config or {}) | {
            "n_layer": self.layers,
            "n_embd": self.width,
            "n_head": min(16, self.width // 64),
            "vocab_size": self.vocabulary,
            "n_positions": self.length,
        }
        model = ModelConfig(config, lora=LoraConfig() if self.lora else None)
        return replace(demo, model=model, fragments=self.layers, train=TrainConfig(self.length, self.sequences))


CASES = {
    "demo": Case(),
    "19M": Case(6, 512),
    "19M-stage": Case(6, 512, stage=True),
    "70M-lora": Case(6, 512, 50400, sequences=1, length=1024, lora=True),
    "50M-sparing": Case(1, 2048, sequences=1, length=8, sparing=True),
    "0.1B": Case(8, 640, 50400, 8, 1024),
    "1B": Case(16, 2048, 50400, 2, 1024),
    "6B-stage": Case(28, 4096, 50400, 4, 2048, sparing=True, stage=True),
    "6B-lora": Case(28, 4096, 50400, 1, 1024, lora=True),
}


def peer_step(case: Case, batch: Batch, device: torch.device, *, compiled: bool) -> Callable[[], object]:
    run, config = case.run(), PeerConfig(weights="bf16", optimizer_bits="8") if case.sparing else PeerConfig()
    mode = replace(next(memory_modes(run, config, device, round_bytes=0)), recompute=case.stage)
    make = _single_step if hasattr(mode, "step_options") else _step_before_release_0_8
    return make(case, batch, device, mode, compiled=compiled)


def _single_step(case: Case, batch: Batch, device: torch.device, mode: Any, *, compiled: bool) -> Callable[[], object]:
    from torch._inductor.runtime.cache_dir_utils import cache_dir

    from swarm.events import Warning
    from swarm.model.compute.compile_trials import CompileTrials
    from swarm.train.loop.serving import stage_compute
    from swarm.train.step.training_step import TrainingStep

    def exit_on_warning(event: Any) -> None:
        if isinstance(event, Warning):
            sys.exit(event.text)

    mode = replace(mode, always_compiles=compiled, forward_sequences=int(case.stage))
    held = build_held_model(case.run(), part=(0, 2) if case.stage else None)
    mode.prepare_model(held.model, device)
    trials = CompileTrials(device, Path(cache_dir()), emit=exit_on_warning, is_forced=True) if compiled else None
    inner = TrainingStep(held.stage, held.fragments, case.run(), trials=trials, **mode.step_options(device))
    compute = stage_compute(inner, keeps_parts=True)

    def stage_step() -> None:
        compute.backward(0, compute.forward(0, batch.tokens, start=0, end=2, tokens=batch.numel()))
        compute.gradients.accumulate(0)
        for index in compute.fragments:
            with inner.fragments.with_gradients(index, compute.gradients.take(index)[0]):
                inner.fragments.step(RATE, [index])

    return stage_step if case.stage else lambda: inner.train(batch, RATE)


def _step_before_release_0_8(
    case: Case, batch: Batch, device: torch.device, mode: Any, *, compiled: bool
) -> Callable[[], object]:
    from swarm.train.step.training_step import InnerOptimizer

    run = case.run()
    if compiled:
        from swarm.model.compute.compile_trials import BlockCompiler

        mode = replace(mode, block_forward=BlockCompiler(warn=sys.exit))
    held, autocast = build_held_model(run, part=(0, 2) if case.stage else None), getattr(mode, "autocast", False)
    torch.nn.Module.to(held.model, device)
    mode.prepare_model(held.model)
    inner = _make(
        InnerOptimizer, held.model, held.fragments, run, optimizer_bits=mode.optimizer_bits, autocast=autocast
    )
    if not case.stage:
        return lambda: (inner.forward_backward(batch), inner.step(RATE))
    compute = _make(
        StageCompute,
        held.stage,
        dict(enumerate(held.fragments)),
        inner.parameters,
        oom_splitter=OomSplitter(max_sequences=1),
        autocast=autocast,
        keeps_parts=True,
    )

    def step() -> None:
        compute.backward(0, compute.forward(0, batch.tokens, start=0, end=2, tokens=batch.numel()))
        compute.gradients.accumulate(0)
        for index in compute.fragments:
            inner.step_fragment(index, compute.gradients.take(index)[0], RATE)

    return step


def _make(kind: type, *args: Any, **options: Any) -> Any:
    """Call with only the options that this commit supports."""
    return kind(*args, **{key: value for key, value in options.items() if key in inspect.signature(kind).parameters})


def plain_step(case: Case, batch: Batch, device: torch.device, *, compiled: bool) -> Callable[[], object]:
    """The model of transformers and torch's fused AdamW."""
    auto: Any = AutoModelForCausalLM
    model, tokens = auto.from_config(architecture(case.run())).to(device), batch.tokens.to(device)
    optimizer = torch.optim.AdamW(model.parameters(), RATE, fused=True)
    forward = torch.compile(model) if compiled else model

    def step() -> None:
        with torch.autocast(device.type, torch.bfloat16, enabled=device.type == "cuda"):
            loss = forward(input_ids=tokens, labels=tokens, use_cache=False).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()

    return step


class Operations(TorchDispatchMode):
    """Counts operations that are no views, each about one launch on a GPU, and the bytes of their tensors."""

    count = num_bytes = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        found = func(*args, **(kwargs or {}))
        if not func.is_view and not any(word in func.name() for word in ("empty", "_unsafe_view", "profiler")):
            self.count += 1
            self.num_bytes += sum(one.nbytes for one in tree_leaves((args, found)) if isinstance(one, torch.Tensor))
        return found


def counted(step: Callable[[], object]) -> dict[str, float]:
    """From now on, strides are as long as on a GPU."""
    split_bf16.VALUES_AT_ONCE = getattr(split_bf16, "GPU_VALUES_AT_ONCE", split_bf16.VALUES_AT_ONCE)
    with Operations() as operations:  # type: ignore[no-untyped-call]
        step()
    in_place = {torch.ops.aten.addmm_: lambda _, left, right, **__: 2 * left.numel() * right[1]}
    flop = FlopCounterMode(display=False, custom_mapping=in_place)
    with flop:
        flop.mod_tracker.__exit__()  # its hooks do not go with autograd.grad
        step()
    return {"operations": operations.count, "bytes": operations.num_bytes, "flop": flop.get_total_flops()}


def steps_per_s(step: Callable[[], object], seconds: float, device: torch.device) -> float:
    began, count = time.monotonic(), 0
    while not count or time.monotonic() - began < seconds:
        step()
        count += 1
    torch.ones((), device=device).item()  # waits for the device
    return count / (time.monotonic() - began)


def main(name: str, way: str, device_name: str) -> None:
    torch.set_num_threads(1)
    case, device = CASES[name], torch.device(device_name)
    segments = (((case.length * 3 // 16, case.length // 4),) * 4,) * case.sequences if case.lora else None
    batch = Batch(torch.randint(case.vocabulary, (case.sequences, case.length)), segments)
    step = (peer_step if "peer" in way else plain_step)(case, batch, device, compiled="compiled" in way)
    for line in sys.stdin:
        found = counted(step) if "count" in line else batch.numel() * steps_per_s(step, float(line), device)
        print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

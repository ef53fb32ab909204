"""Runs cases of `bench.py gpu`, and prints a line of JSON for each result."""

import argparse
import gc
import itertools
import json
import os
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from benches.commands import peak_bytes
from benches.gpu.cases import MEMORY_CASES, STEP_CASES, Case
from swarm.config import PeerConfig
from swarm.data.base.batch import Batch
from swarm.evaluation.device_benchmark import peer_step, plain_step
from swarm.model.architecture import architecture
from swarm.model.support.trial import check_structure
from swarm.peer.join.first_part import plan_part
from swarm.testing.gpu.meter import meter
from swarm.train.checks.device_check import check_device, fastest_mode, training_step_on

SMALL_VALUES = 64
"""such products are computed, since the planner tries whether bfloat16 works"""


def skip_products(case: Case) -> Any:
    """Replaces the CPU's kernels for as long as the result lives. The stand-in calls them as well."""

    def product(left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
        if left.dim() == 2 and left.numel() <= SMALL_VALUES:
            return (left[:, :, None] * right).sum(1)
        return left.new_zeros(*left.shape[:-1], right.shape[-1])

    def add_product(total: torch.Tensor, left: torch.Tensor, right: torch.Tensor, **how: Any) -> torch.Tensor:
        if how.get("beta") == 0:
            return total.zero_()
        return total.add_(product(left, right)) if left.numel() <= SMALL_VALUES else total

    def attention(query: torch.Tensor, *_: Any, **__: Any) -> tuple[torch.Tensor, torch.Tensor]:
        return torch.zeros_like(query), query.new_zeros(query.shape[:-1], dtype=torch.float32)

    # equal tables are stored once, so they must be equal exactly where a checkpoint would have tied them
    is_tied = AutoConfig.for_model(**case.config).tie_word_embeddings
    fills = itertools.cycle([0.001] if is_tied else [0.001 * number for number in range(1, 24)])
    warnings.filterwarnings("ignore", "Warning only once")  # about replacing a kernel
    library = torch.library.Library("aten", "IMPL")
    for name, kernel in {
        "mm": product,
        "bmm": product,
        "addmm": lambda _, left, right, **__: product(left, right),
        "addmm_": add_product,
        "normal_": lambda values, *_, **__: values.fill_(next(fills)),
        "_scaled_dot_product_flash_attention_for_cpu": attention,
        "_scaled_dot_product_flash_attention_for_cpu_backward": lambda _, *inputs, **__: tuple(
            map(torch.zeros_like, inputs[:3])
        ),
    }.items():
        library.impl(name, kernel, "CPU")
    return library


def batch_of(case: Case) -> Batch:
    texts = ((8, case.length // 4), (8, case.length - case.length // 4))
    tokens = torch.randint(case.config["vocab_size"], (case.sequences, case.length))
    return Batch(tokens, (texts,) * case.sequences if case.is_packed else None)


def measure_memory(case: Case, device: torch.device) -> Iterator[dict[str, Any]]:
    run, batch = case.run(), batch_of(case)
    plan = plan_part(run, PeerConfig(no_validation=True), device, statuses={}, peer_id="")
    assert plan.fragment_span == (0, run.fragments)
    rows = itertools.takewhile(lambda row: not row.what.startswith("global weights"), plan.needed.rows)
    before = meter.allocated_bytes if device.type == "cuda" else psutil.Process().memory_info().rss
    with meter.measure() as used:
        inner = training_step_on(run, device, plan.planner.memory_mode)
        gc.collect()
        Path("/proc/self/clear_refs").write_text("5")  # loading has a row of its own in the plan
        # the second step has the optimizer's moments beside its activations; a packed run also has plain rows
        for one in (batch, Batch(batch.tokens)):
            inner.forward_backward(one)
            inner.step(1e-4)
    yield {
        "device": device.type,
        "mode": plan.planner.memory_mode.description,
        "plan_bytes": sum(row.num_bytes for row in rows if row.what != "program"),
        "peak_bytes": (used.peak_bytes if device.type == "cuda" else peak_bytes(os.getpid())) - before,
    }


def measure_step(case: Case, device: torch.device) -> Iterator[dict[str, Any]]:
    tokens, theirs = batch_of(case).tokens, "transformers with PEFT" if case.base else "transformers"
    loops = {"swarm": lambda: peer_step(case.run(), device), theirs: lambda: plain_loop(case, device)}
    if case.is_packed:  # the plain loop does not separate chats
        loops = {"swarm": lambda: _step_on_chats(case, device)}
    for loop, make in loops.items():
        step = make()
        step(tokens)
        with meter.measure() as used:
            step(tokens)
        del step
        gc.collect()
        yield {
            "loop": loop,
            "launches": used.launches.total(),
            "waits": used.waits.total(),
            "bytes": used.traffic.total(),
            "waits_at": used.waits,
            "by_operator": {name: [n, used.traffic[name]] for name, n in used.launches.items()},
        }


def _step_on_chats(case: Case, device: torch.device) -> Any:
    inner = training_step_on(case.run(), device, fastest_mode(case.run(), device))
    return lambda tokens: inner.train(Batch(tokens, case.chats()), 1e-4)


def plain_loop(case: Case, device: torch.device) -> Any:
    import bitsandbytes
    import peft

    run = case.run()
    dtype = torch.bfloat16 if case.base else torch.float32
    with torch.device("cpu" if case.base == "nf4" else device):  # bitsandbytes quantizes on the way to the device
        model = AutoModelForCausalLM.from_config(architecture(run), dtype=dtype)
    if case.base == "nf4":
        for name, layer in list(model.model.named_modules()):
            if isinstance(layer, torch.nn.Linear):
                sizes = layer.in_features, layer.out_features
                packed = bitsandbytes.nn.Linear4bit(*sizes, False, torch.bfloat16, False, "nf4")
                model.model.set_submodule(name, packed)
        model.is_loaded_in_4bit = True
    model.to(device)
    if lora := run.model.lora:
        model = peft.get_peft_model(model, peft.LoraConfig(r=lora.rank, target_modules="all-linear"))
    return plain_step(model)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=("memory", "step"))
    parser.add_argument("device", type=torch.device)
    parser.add_argument("cases", nargs="+")
    parser.add_argument("--compute", action="store_true")
    options = parser.parse_args()
    check_device(options.device)  # loads what the plan counts as the program
    cases, measure = (MEMORY_CASES, measure_memory) if options.kind == "memory" else (STEP_CASES, measure_step)
    for name in options.cases:
        gc.collect()
        meter.total_bytes, meter.fraction, meter.capability = cases[name].gpu_bytes, 1.0, cases[name].capability
        check_structure(cases[name].run())  # its trial needs real products, and is remembered
        kernels = None if options.compute else skip_products(cases[name])
        for result in measure(cases[name], options.device):
            print(json.dumps({"case": name, **result}), flush=True)
        del kernels


if __name__ == "__main__":
    main()

"""The memory of a real peer with offloading beside its plan, with a large model's widths and a few of its layers.

    python -m swarm.testing.gpu --memory 24GB python -m benches.offloading.peaks gpt-j --layers 2

The peer has the mode that the complete model gets on a home machine. It takes a step of two microbatches, commits every
fragment, validates, and writes a checkpoint. Main memory is the resident set without the stand-in's tensors, plus the
plan's allowance for CUDA's libraries.
"""

import argparse
import contextlib
import json
import math
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import psutil

from benches import options as common
from swarm.averaging.gate import Gate
from swarm.config import PeerConfig, load_run
from swarm.evaluation.dataset import Subset
from swarm.evaluation.online.evaluator import Evaluator
from swarm.events import Bus, Event, Warning
from swarm.features import run_callbacks
from swarm.home.home import Home
from swarm.host.hardware.memory import CUDA_BYTES
from swarm.peer.callbacks import PeerCallback
from swarm.peer.model_participant import Participant
from swarm.plan.needs import MachineMemory, fewest_machines
from swarm.testing.gpu.meter import meter
from swarm.train.memory.memory_planner import HoldingPlan, planner_of
from swarm.train.memory.mode_selector import MemoryModeSelector

GB = 10**9
LLAMA = {"model_type": "llama", "num_attention_heads": 32, "num_key_value_heads": 8}
MODELS = {
    "gpt-j": ({"model_type": "gptj"}, 28, MachineMemory("12+32", 32 * GB, 12 * GB)),
    "llama-3-8b": (
        LLAMA | {"hidden_size": 4096, "intermediate_size": 14336, "vocab_size": 128256},
        32,
        MachineMemory("24+64", 64 * GB, 24 * GB),
    ),
    "gemma-3-1b": (
        {"model_type": "gemma3_text", "hidden_size": 1152, "intermediate_size": 6912, "vocab_size": 262144}
        | {"num_attention_heads": 4, "num_key_value_heads": 1, "sliding_window": 512},
        26,
        MachineMemory("8+16", 16 * GB, 8 * GB),
    ),
    "small": (
        LLAMA | {"hidden_size": 1024, "intermediate_size": 4096, "vocab_size": 16384},
        100,
        MachineMemory("4+12", 12 * GB, 4 * GB),
    ),
}


@contextlib.contextmanager
def measured() -> Iterator[dict[str, Any]]:
    row: dict[str, Any] = {"main_bytes": 0}
    process, is_over = psutil.Process(), threading.Event()

    def watch() -> None:
        while not is_over.wait(0.01):
            before, resident = meter.allocated_bytes, process.memory_info().rss
            own = resident - max(before, meter.allocated_bytes) + CUDA_BYTES
            row["main_bytes"] = max(row["main_bytes"], own)

    watcher, began, began_cpu = threading.Thread(target=watch, daemon=True), time.monotonic(), time.process_time()
    watcher.start()
    with meter.measure() as used:
        yield row
    is_over.set()
    watcher.join()
    row |= {
        "gpu_bytes": used.peak_bytes,
        "seconds": round(time.monotonic() - began, 2),
        "cpu_seconds": round(time.process_time() - began_cpu, 2),
    }


def write_run(folder: Path, config: dict[str, object], *, layers: int, rows: int, length: int) -> Path:
    document = {
        "name": "peaks",
        "format": 10,  # keys that are left out get no defaults of a long run
        "model": {"config": config | {"num_hidden_layers": layers}},
        "fragments": layers,
        "data": {"stdlib": True},
        "train": {"sequence_length": length, "batch_sequences": rows},
        "averaging": {"tokens_per_round": rows * length, "outer_momentum": 0.0},
    }
    file = folder / f"run-{layers}.yaml"
    file.write_text(json.dumps(document))
    return file


def measure(folder: Path, name: str, layers: int, length: int) -> None:
    config, all_layers, machine = MODELS[name]
    complete = load_run(write_run(folder, config, layers=all_layers, rows=16, length=2048))
    (planned,) = fewest_machines(planner_of(complete, on_gpu=True, main_bytes=0, gpu_bytes=0), machine).holding_plans
    mode = replace(planned.planner.memory_mode, forward_sequences=1, home=str(folder / "home"))
    file = write_run(folder, config, layers=layers, rows=2, length=length)
    options = PeerConfig(
        new_swarm=True,
        run=str(file),
        home=mode.home,
        device="cuda",
        listen=["/ip4/127.0.0.1/tcp/0"],
        mdns="off",
        relay="off",
    )
    losses: list[float] = []
    phases = {}
    bus = Bus()
    bus.listen(print_warning)

    def plan(selector: MemoryModeSelector, part: tuple[int, int], why: str) -> HoldingPlan:
        return replace(selector._planner, memory_mode=mode).plan_span(part, why, least=0)

    class RecordLosses(PeerCallback):
        def on_step(self, loss: float, tokens: int) -> None:
            losses.append(loss)

    with (
        mock.patch.object(MemoryModeSelector, "best", plan),
        mock.patch.object(Gate, "may_read", lambda gate: not losses),
        Home.open(options.home) as home,
    ):
        peer = Participant(options, home, bus, [*run_callbacks(), RecordLosses()])
        try:
            with measured() as phases["loading"]:
                peer.join()
            with measured() as phases["a step and a round"]:
                peer.start()
                while not peer.leave_reason() and not all(state.version for state in peer.averager.states()):
                    time.sleep(0.5)
            with measured() as phases["validation"]:
                evaluator = Evaluator(peer)
                evaluator.measure(
                    peer.averager.states(), evaluator.measurement(peer.averager.states()), Subset([0], []), math.inf
                )
            with measured() as phases["a checkpoint"]:
                peer.write_checkpoint()
        finally:
            peer.close()
    needed = peer.plan.needed
    print(mode.description, needed.table(), *(f"{phase}: {row}" for phase, row in phases.items()), sep="\n")
    for key, planned_bytes in {"gpu_bytes": needed.gpu_bytes, "main_bytes": needed.main_bytes}.items():
        peak = max(row[key] for row in phases.values())
        print(f"{key}: {peak / GB:.3f} GB of {planned_bytes / GB:.3f} planned ({peak / planned_bytes:.0%})")


def print_warning(event: Event) -> None:
    if isinstance(event, Warning):
        print(event.text, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", choices=MODELS)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--length", type=int, default=128, help="tokens in a row (128)")
    options = parser.parse_args()
    with common.workspace() as folder:
        measure(folder, options.model, options.layers, options.length)


if __name__ == "__main__":
    main()

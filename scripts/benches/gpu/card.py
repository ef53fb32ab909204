"""Times a peer's step on a real NVIDIA card, beside transformers with PEFT as it is, with Liger, and compiled.

Each loop runs in a process of its own. With --together, all of them prepare at once, which shortens the compilation if
the card has the memory. They are always timed one after the other. Liger's loop needs `pip install liger-kernel`.
"""

import argparse
import collections
import fcntl
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch

from benches.gpu.cases import CARD_CASES
from benches.gpu.loops import BASELINES, OWN_LOOPS, Step, baseline_step, own_step
from benches.table import markdown
from swarm.data.base.batch import Batch
from swarm.host.hardware.device import choose_device, limit_device_memory, release_cached_memory
from swarm.host.program import use_huge_pages

LOOPS = OWN_LOOPS | BASELINES
LOCK = Path(tempfile.gettempdir(), "swarm-card.lock")
"""Loops share it while they prepare, and have it alone while they are timed"""
WARM_UP_STEPS = 4
TIMED_S = 1.0
FEWEST_STEPS = 3
PEAK_SIZE = 8192


def measure(name: str, loop: str) -> dict[str, Any]:
    use_huge_pages()
    case = CARD_CASES[name]
    device, _ = choose_device("cuda", 0)
    tokens = torch.randint(case.config["vocab_size"], (case.sequences, case.length))
    batch = Batch(tokens, case.chats() if case.is_packed else None)
    facts: dict[str, Any] = {
        "case": name,
        "loop": loop,
        "card": torch.cuda.get_device_name(),
        "torch": torch.__version__,
    }
    with open(LOCK, "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        began = time.monotonic()
        is_own = loop in OWN_LOOPS
        step = own_step(case, loop, batch, device, facts) if is_own else baseline_step(case, loop, batch, device)
        for _ in range(WARM_UP_STEPS):
            step()
        release_cached_memory()
        facts["ready_s"] = time.monotonic() - began
        fcntl.flock(lock, fcntl.LOCK_UN)
        fcntl.flock(lock, fcntl.LOCK_EX)
        facts |= _timed(step, tokens.numel()) | _profiled(step)
        release_cached_memory()
        limit_device_memory(device, None)
        return facts | {"peak_flop_per_s": _peak_flop_per_s(device)}


def _timed(step: Step, tokens: int) -> dict[str, Any]:
    """The steps of a group do not wait for each other, unless the loop does so itself."""
    torch.cuda.reset_peak_memory_stats()
    steps = max(1, int(TIMED_S / FEWEST_STEPS / _seconds(step, 1)))
    seconds = [_seconds(step, steps) for _ in range(FEWEST_STEPS)]
    return {
        "step_s": statistics.median(seconds),
        "range_s": [min(seconds), max(seconds)],
        "tokens_per_s": tokens / statistics.median(seconds),
        "peak_bytes": torch.cuda.max_memory_reserved(),  # the allocated bytes leave out the pool of a graph
    }


def _seconds(step: Step, count: int) -> float:
    torch.cuda.synchronize()
    began = time.perf_counter()
    for _ in range(count):
        step()
    torch.cuda.synchronize()
    return (time.perf_counter() - began) / count


def _profiled(step: Step) -> dict[str, Any]:
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profile:
        loss = float(step())
    events = [one for one in profile.events() if one.device_type == torch.autograd.DeviceType.CUDA]
    kernels = sorted((one for one in events if "Memcpy" not in one.name), key=lambda one: one.time_range.start)
    by_name = collections.Counter[str]()
    busy_us = busy_until = 0.0
    for kernel in kernels:  # those of a graph overlap
        by_name[kernel.name[:100]] += kernel.device_time
        busy_us += max(0.0, kernel.time_range.end - max(busy_until, kernel.time_range.start))
        busy_until = max(busy_until, kernel.time_range.end)
    return {"loss": loss, "kernels": len(kernels), "busy_s": busy_us / 1e6, "slowest_us": by_name.most_common(16)}


def _peak_flop_per_s(device: torch.device) -> float:
    matrix = torch.randn(PEAK_SIZE, PEAK_SIZE, dtype=torch.bfloat16, device=device)
    return 2 * PEAK_SIZE**3 / min(_seconds(lambda: matrix @ matrix, 5) for _ in range(3))


def compare(name: str, loops: list[str], *, together: bool) -> list[dict[str, Any]]:
    """A loop that fails, as for lack of memory, prints its error and has no result."""

    def start(loop: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "benches.gpu.card", name, "--json", "--loops", loop]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    processes = [start(loop) for loop in loops] if together else map(start, loops)
    outputs = [process.communicate()[0] for process in processes]
    return [json.loads(output.splitlines()[-1]) for output in outputs if output]


def table(results: list[dict[str, Any]]) -> str:
    baseline = max((one["tokens_per_s"] for one in results if one["loop"] in BASELINES), default=None)
    flop = next((one["flop"] for one in results if "flop" in one), None)
    rows = [
        (
            one["loop"],
            f"{one['tokens_per_s']:,.0f}",
            f"{one['tokens_per_s'] / baseline:.2f}" if baseline else "",
            f"{flop / one['step_s'] / one['peak_flop_per_s']:.0%}" if flop else "",
            f"{1 - min(1, one['busy_s'] / one['step_s']):.0%}",
            f"{one['peak_bytes'] / 1e9:.1f}",
            f"{one['plan_bytes'] / 1e9:.1f}" if "plan_bytes" in one else "",
            f"{one['ready_s']:.0f}",
        )
        for one in results
    ]
    header = "loop", "tokens/s", "ratio", "of the peak", "idle", "GB", "planned GB", "seconds to prepare"
    return markdown(header, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=CARD_CASES)
    described = "; ".join(f"{name}: {text}" for name, text in LOOPS.items())
    parser.add_argument("--loops", nargs="+", choices=LOOPS, default=list(LOOPS), help=described)
    parser.add_argument("--together", action="store_true", help="prepare all loops at once")
    parser.add_argument("--json", action="store_true", help="print all figures, and the slowest kernels")
    options = parser.parse_args()
    if len(options.loops) == 1:
        results = [measure(options.case, options.loops[0])]
    else:
        results = compare(options.case, options.loops, together=options.together)
    if options.json:
        print(*map(json.dumps, results), sep="\n")
    elif results:
        print(f"{CARD_CASES[options.case].title}; {results[0]['card']}, torch {results[0]['torch']}\n")
        print(table(results))


if __name__ == "__main__":
    main()

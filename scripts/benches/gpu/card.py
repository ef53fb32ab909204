"""Times a peer's step on a real NVIDIA card, counts the waits of the host, and compares the memory with the plan.

The models have random weights. The peer plans for the memory that its case names, and cannot allocate more.
Each result is a line of JSON.
"""

import argparse
import collections
import functools
import gc
import json
import statistics
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from benches.gpu.cases import CARD_CASES
from benches.gpu.worker import plain_loop
from swarm.config import PeerConfig
from swarm.data.base.batch import Batch
from swarm.host.hardware.device import choose_device, limit_device_memory, release_cached_memory
from swarm.host.program import use_huge_pages
from swarm.model.compute.fp32_parts import use_fp32_parts
from swarm.participant.entry.first_part import plan_part
from swarm.train.holding.checks.device_check import training_step_on
from swarm.train.holding.checks.precision_check import all_modules

REMEDIES = {"float16": torch.float16, "fp32": torch.float32}
WARM_UP_STEPS = 2


def measure(step: Callable[[], Any], steps: int) -> dict[str, Any]:
    release_cached_memory()
    torch.cuda.reset_peak_memory_stats()
    seconds = []
    for _ in range(WARM_UP_STEPS + steps):
        began = time.perf_counter()
        loss = step()
        torch.cuda.synchronize()
        seconds.append(round(time.perf_counter() - began, 4))
    with warnings.catch_warnings(record=True, action="always") as caught:
        torch.cuda.set_sync_debug_mode("warn")
        step()
        torch.cuda.set_sync_debug_mode("default")
    waits = [one for one in caught if "called a synchronizing" in str(one.message)]
    timed = seconds[WARM_UP_STEPS:]
    return {
        "median_s": statistics.median(timed),
        "range_s": [min(timed), max(timed)],
        "first_s": seconds[0],
        "waits": collections.Counter(f"{Path(one.filename).name}:{one.lineno}" for one in waits),
        "peak_bytes": torch.cuda.max_memory_allocated(),
        "reserved_bytes": torch.cuda.max_memory_reserved(),
        "loss": loss,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=CARD_CASES)
    parser.add_argument("--steps", type=int, default=9, help="timed steps (9)")
    parser.add_argument("--remedies", action="store_true", help="also with float16 products, and all in fp32")
    parser.add_argument("--plain", action="store_true", help="also transformers and PEFT, with all of the memory")
    options = parser.parse_args()
    use_huge_pages()
    case = CARD_CASES[options.case]
    device, _ = choose_device("cuda", 0)
    tokens = torch.randint(case.config["vocab_size"], (case.sequences, case.length))
    batch = Batch(tokens, case.chats() if case.is_packed else None)

    def report(loop: str, step: Callable[[], Any], **facts: Any) -> None:
        print(json.dumps({"case": options.case, "loop": loop, **measure(step, options.steps), **facts}), flush=True)

    config = PeerConfig(no_validation=True, max_gpu_memory=case.gpu_bytes)
    plan = plan_part(case.run(), config, device, statuses={}, peer_id="")
    assert plan.fragment_span == (0, case.run().fragments)
    mode = plan.planner.memory_mode
    inner = training_step_on(case.run(), device, mode)
    inner.compute.oom_splitter.warn = print
    train = functools.partial(inner.train, batch, 1e-5)
    report("swarm", train, plan_bytes=plan.needed.gpu_bytes, mode=mode.description)
    limit_device_memory(device, None)
    for name, dtype in REMEDIES.items() if options.remedies else ():
        use_fp32_parts(inner.stage.model, all_modules(inner.stage.model, dtype))
        inner.compute.dtype = torch.float32
        inner.compute.precision.use_float16()
        report(name, train)
    del inner, train
    gc.collect()
    if options.plain:
        report("plain", functools.partial(plain_loop(case, device), tokens))


if __name__ == "__main__":
    main()

"""Measures the memory, CPU time and disk writes of rounds of one large fragment, and compares them with the plans.

    THP_MEM_ALLOC_ENABLE=1 PYTHONPATH=scripts python -m benches.scale.large_rounds --peers 2 --method lookahead

Real averagers run in this process on the simulated clock, with noise as training. All figures are per peer, except
that the peak is that of the process, beyond its working weights. It needs Linux.
"""

import argparse
import asyncio
import json
import random
import re
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from simulators.faults.loop import StepLoop, play
from simulators.faults.network import Network
from simulators.faults.peer import STEP, Disk, Environment, Peer
from swarm.averaging.state import outer_step, vectors
from swarm.averaging.state.global_state import initial_state_from_parts
from swarm.averaging.state.layout import fragment_layout
from swarm.checkpoint.autosave import Autosave
from swarm.codec.compiled import use_kernels
from swarm.config import AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.events import Bus
from swarm.home.run_store import RunStore
from swarm.host.hardware import retention
from swarm.host.hardware.averaging_memory import averaging_rows
from swarm.host.hardware.malloc import return_freed_memory
from swarm.host.hardware.workload import StageSize, Workload
from swarm.host.hardware.write_budget import WriteBudget
from swarm.host.spool import DiskSpool
from swarm.model.specs import FragmentSpec, TensorSpec
from swarm.network.wire.keys import Keypair
from swarm.train.memory.disk_needs import plan_disk

WIDTH = 4096
ROUND_TOKENS = 1000
KEYS = [Keypair(bytes([number]) * 32) for number in range(1, 33)]
METHODS: dict[str, dict[str, Any]] = {
    "fine_tune": {"bits": 4},
    "lookahead": {"bits": 1, "long_run": True, "lookahead": True},
}
LEVELS = {
    "files": retention.FILE_RETENTION,
    "buffered": retention.BUFFERED_FILE_RETENTION,
    "cached": replace(retention.BUFFERED_FILE_RETENTION, cached_share=1.1),  # this is one of many fragments
    "memory": retention.MINIMAL_RETENTION,
}


class DrivenPeer(Peer):
    """It trains and saves only when it is told to."""

    def _learns(self, fragment: int) -> torch.Tensor:
        return torch.zeros(0)

    def _step(self, rng: random.Random) -> None:
        pass

    def save(self) -> None:
        pass

    def add_noise(self) -> None:
        noise = STEP * torch.randn(2 * vectors.WINDOW_VALUES)
        for window in self._weights[0].split(vectors.WINDOW_VALUES):
            window += noise[self.around.rng.randrange(vectors.WINDOW_VALUES) :][: len(window)]


def counter(file: str, name: str) -> int:
    return int(re.findall(rf"{name}:\s*(\d+)", Path("/proc/self", file).read_text(encoding="ascii"))[0])


def run_of(method: str) -> RunConfig:
    return RunConfig(
        name="large",
        fragments=1,
        model=ModelConfig(config={"model_type": "gptj"}),
        data=DataConfig(stdlib=True),
        access=AccessConfig(KEYS[0].peer_id, "invite"),
        train=TrainConfig(total_tokens=10**6, batch_sequences=1, sequence_length=100, learning_rate=STEP),
        averaging=AveragingConfig(adaptive=True, tokens_per_round=ROUND_TOKENS, **METHODS[method]),
    )


async def timed_round(peers: Sequence[DrivenPeer]) -> float:
    """CPU seconds per peer, until the result is in the working weights."""
    version = peers[0].averager.states()[0].version
    for peer in peers:
        peer.add_noise()
        peer.averager.trained(ROUND_TOKENS)
        if len(peers) == 1:  # or a lone peer would wait for more tokens
            peer.averager.begin_leaving()
    began = time.process_time()
    await asyncio.gather(*(peer.averager.wait_until_committed(deadline_s=600) for peer in peers))
    assert all(peer.averager.states()[0].version == version + 1 for peer in peers)
    await asyncio.sleep(40)  # until reducers have dropped what they keep for checks
    return (time.process_time() - began) / len(peers)


async def measure(loop: StepLoop, options: argparse.Namespace, folder: Path) -> dict[str, Any]:
    run = run_of(options.method)
    keep = LEVELS[options.level]
    rows = int(options.values * 1e6) // WIDTH
    layout = fragment_layout(FragmentSpec(0, (0, 1), (TensorSpec("matrix", (rows, WIDTH), needs_more_bits=False),)))
    buffers = outer_step.num_buffers(run)
    rng = random.Random(1)
    start = initial_state_from_parts(0, layout.numel, [], buffers, folder=folder)
    network = Network(loop, rng, loss=0.0, twice=0.0, delay_s=0.05)
    around = Environment(loop, network, run, (layout,), (start,), rng, lambda peer: None)
    peers = []
    for number, key in enumerate(KEYS[: options.peers]):
        disk = Disk(known={KEYS[0].peer_id} - {key.peer_id}, spool=DiskSpool(folder / f"spool-{number}"))
        settings = {"name": f"p{number}", "holds": (0,), "tokens": 0, "every_s": 60.0, "newcomer": number > 0}
        peers.append(DrivenPeer(around, key, disk, keep=keep, **settings))
    await asyncio.sleep(20)

    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")  # resets the peak
    resident_kib = counter("status", "VmRSS")
    written = counter("io", "wchar")
    seconds = [await timed_round(peers) for _ in range(options.rounds)]
    began = time.process_time()
    for peer in peers:
        (folder / peer.name).mkdir()
        Autosave(Bus(print), store=peer.averager.context.states).write(
            RunStore(folder / peer.name), peer.averager, dict, num_fragments=1
        )
    checkpoint_s = (time.process_time() - began) / len(peers)

    work = Workload(WIDTH, 1, 1, averaging_bits=run.averaging.bits, buffers=buffers, retention=keep)
    # These rounds stand for the time between two checkpoints.
    days = max(60, WriteBudget.for_checkpoints(0, in_files=keep.in_files).steady_interval_s(start.num_bytes)) / 86_400
    plan = plan_disk(run, [layout], keep, rounds_per_day=options.rounds / days, num_peers=len(peers))
    return {
        "peak_bytes": 1024 * (counter("status", "VmHWM") - resident_kib),
        "planned_bytes": sum(size for _, size in averaging_rows(StageSize(layout.numel, 1), work)),
        "written_bytes": (counter("io", "wchar") - written) // len(peers),
        "planned_written_bytes": round(plan.daily_bytes * days),
        "round_ns_per_value": [round(1e9 * one / layout.numel, 1) for one in seconds],
        "checkpoint_ns_per_value": round(1e9 * checkpoint_s / layout.numel, 1),
        "digests": sorted({peer.averager.states()[0].digest[:8] for peer in peers}),
    }


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=float, default=200, help="millions of values in the fragment (200)")
    parser.add_argument("--peers", type=int, default=1, choices=range(1, len(KEYS) + 1), metavar="1 to 32")
    parser.add_argument("--rounds", type=int, default=3, help="before the checkpoint (3)")
    parser.add_argument("--method", choices=METHODS, default="fine_tune")
    parser.add_argument("--level", choices=LEVELS, default="files", help="where the global state is")
    options = parser.parse_args(argv)
    use_kernels()
    return_freed_memory()  # as a peer does that is short of memory

    async def report(loop: StepLoop) -> None:
        with tempfile.TemporaryDirectory() as folder:
            print(json.dumps(await measure(loop, options, Path(folder))))

    play(report, random.Random(2))


if __name__ == "__main__":
    main()

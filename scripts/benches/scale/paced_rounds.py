"""Measures the rounds of two real peers that hold GPT-J at an eighth of its width, on two idle cores.

    PYTHONPATH=scripts python -m benches.scale.paced_rounds share --level buffered
    PYTHONPATH=scripts python -m benches.scale.paced_rounds cost
    PYTHONPATH=scripts python -m benches.scale.paced_rounds stop --kill early

Rounds, files and the network are real, and a step sleeps (paced_peer.py).

`share` is the time in which an RTX 3090 would compute during the run `gpt-jt`. The model has a 64th of the weights, so
one second stands for 64, and fixed delays count 64 times too much. Two peers send half as much as 32, so their uplinks
have 10 Mbit/s. Copies to the GPU and reads from a real disk are left out.

`stop` sends the second peer SIGTERM and then SIGKILL, starts it again, and counts its tokens in each fragment. The kill
comes after two minutes or twice the time that this disk needs for the state (`early`), once the peer says that it is
safe to switch off (`saved`), or when its last round has taken all of its work (`round`).

`cost` is the CPU time of a round in memory, beside that of hivemind's averager with 16 bits and torch's Nesterov step,
as in OpenDiLoCo. Both sides have two peers on loopback, and count their daemons but not their first round.
"""

import argparse
import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import yaml
lazy import torch

from benches.scale.paced_peer import LEVELS, SCALE, Resumed, StepRecord, cpu_seconds
from swarm.home.run_store import RunStore
from swarm.host.files import atomic_write
from swarm.store.garbage import checkpoint_bytes
lazy from benches.systems.whole_hivemind import import_whole_hivemind

SCRIPTS = Path(__file__).resolve().parents[2]
GPU_STEP_S = 32_768 / (13_533 / 32) / SCALE
"""A step of one of 32 peers in the forecast of `swarm plan`"""
SHAPE = {"n_embd": 512, "n_head": 8, "vocab_size": 6300, "bos_token_id": 256, "eos_token_id": 256}
FRAGMENTS = 28
LARGE_FRAGMENTS = 4
"""For `cost`, so that the messages of a round weigh less, as with GPT-J's fragments of 200M values"""
VALUES = 94_639_260
"""Of that shape"""
HIVEMIND_ROUNDS = 4
STEP_TOKENS = 64
PAUSED_BYTES = 4 * VALUES
"""The drift in bfloat16, and two moments in 8 bits"""


def write_run(path: Path, *, fragments: int, has_rounds: bool = True) -> None:
    run = yaml.safe_load((SCRIPTS.parent / "peers/runs/gpt-jt.yaml").read_text(encoding="utf-8"))
    del run["sources"], run["phases"]
    run["fragments"] = fragments
    run |= {"model": {"config": run["model"]["config"] | SHAPE}, "tokenizer": "bytes", "data": {"stdlib": True}}
    run["train"] |= {"sequence_length": STEP_TOKENS, "batch_sequences": 1, "total_tokens": 432_000, "warmup_tokens": 64}
    run["averaging"]["tokens_per_round"] = 400  # three steps of each peer, as with 32 of them
    if not has_rounds:
        run["train"]["total_tokens"] *= 1000
        run["averaging"] |= {"tokens_per_round": 4_000_000, "max_round_s": 3600}
    path.write_text(yaml.safe_dump(run), encoding="utf-8")


def events(folder: Path, kind: str) -> list[dict[str, Any]]:
    lines = (folder / "events").read_text(encoding="utf-8").split("\n")[:-1]
    return [event for event in map(json.loads, lines) if event["event"] == kind]


def start_peer(folder: Path, level: str, step_s: float, words: Sequence[str]) -> subprocess.Popen[bytes]:
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "benches.scale.paced_peer", level, str(step_s), "peer", *words]
    command += "--home home --ui json --threads 1 --listen /ip4/127.0.0.1/tcp/0 --mdns off".split()
    command += "--no-compile --optimizer-bits 8".split()
    with (folder / "events").open("wb") as out:
        environment = os.environ | {"PYTHONPATH": str(SCRIPTS)}
        return subprocess.Popen(command, cwd=folder, stdout=out, env=environment, start_new_session=True)


def kill(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def wait_for(condition: Callable[[], object], process: subprocess.Popen[bytes], folder: Path) -> None:
    while not condition():
        if process.poll() is not None:
            raise SystemExit(f"a peer has exited: {events(folder, 'error')}")
        time.sleep(0.05)


@contextlib.contextmanager
def two_peers(work: Path, level: str, step_s: float, words: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Yields the second one, once both train."""
    entry = ["--new-swarm", "--run", str(work / "run.yaml")]
    with contextlib.ExitStack() as stack:
        for folder in work / "0", work / "1":
            process = start_peer(folder, level, step_s, [*entry, *words])
            stack.callback(kill, process)
            wait_for(partial(events, folder, "ready"), process, folder)
            entry = ["--initial-peers", events(folder, "ready")[0]["maddrs"][0]]
        (work / "go").touch()
        yield process


def run_peers(work: Path, level: str, step_s: float, seconds: float, words: Sequence[str]) -> tuple[float, float]:
    """Returns when the second peer got Ctrl+C, and how long it took to leave."""
    with two_peers(work, level, step_s, words) as process:
        time.sleep(seconds)
        stopped_at = time.time()
        process.send_signal(signal.SIGINT)
        process.wait(900)
        return stopped_at, time.time() - stopped_at


def steps_until(folder: Path, end: float) -> list[StepRecord]:
    lines = (folder / "steps").read_text(encoding="ascii").splitlines()
    return [step for line in lines if (step := StepRecord(*json.loads(line))).ended < end]


def gpu_share(work: Path, options: argparse.Namespace) -> dict[str, Any]:
    write_run(work / "run.yaml", fragments=FRAGMENTS, has_rounds=not options.no_rounds)
    words = ["--max-upload", "10mbit", *([] if options.validation else ["--no-validation"])]
    stopped_at, leaving_s = run_peers(work, options.level, GPU_STEP_S, options.seconds or 365, words)
    peers = []
    for folder in work / "0", work / "1":
        steps = steps_until(folder, stopped_at)
        total_s = steps[-1].ended - steps[0].began
        rounds = steps[-1].rounds - steps[0].rounds
        peers.append(
            {
                "computing": round(len(steps) * GPU_STEP_S / total_s, 3),
                "minutes_between_rounds": round(total_s / rounds * SCALE / 60, 1) if rounds else None,
                "cores": round((steps[-1].cpu_s - steps[0].cpu_s) / total_s, 2),
                "validations": len(events(folder, "validation")),
                "warnings": sorted({event["text"][:100] for event in events(folder, "warning")}),
            }
        )
    return {"peers": peers, "minutes_to_leave": round(leaving_s * SCALE / 60), "left": events(work / "1", "left")}


def disk_seconds(folder: Path, num_bytes: int) -> float:
    """The time to write and sync that many bytes, in one file for each fragment."""
    content = os.urandom(num_bytes // FRAGMENTS)
    began = time.time()
    for index in range(FRAGMENTS):
        atomic_write(folder / f"probe-{index}", content)
    return time.time() - began


def committed_tokens(folder: Path, peer_id: str, versions: Sequence[float]) -> list[int]:
    """A peer's tokens in the commits of each fragment up to these versions, in the history of the peer in `folder`."""
    lines = (folder / "commits").read_text(encoding="ascii").split("\n")[:-1]
    newest = {(fragment, version): tokens.get(peer_id, 0) for fragment, version, tokens in map(json.loads, lines)}
    totals = [0] * FRAGMENTS
    for (fragment, version), tokens in newest.items():
        totals[fragment] += tokens if version <= versions[fragment] else 0
    return totals


def killed_stop(work: Path, options: argparse.Namespace) -> dict[str, Any]:
    write_run(work / "run.yaml", fragments=FRAGMENTS)
    words = ["--max-upload", "10mbit", "--no-validation"]
    stayer, leaver = work / "0", work / "1"
    with two_peers(work, options.level, GPU_STEP_S, words) as process:
        checkpoint = min(stayer.glob("home/runs/*/checkpoints/0*"))
        state_bytes = checkpoint_bytes(RunStore(checkpoint.parents[1]), checkpoint) + PAUSED_BYTES
        disk_s = disk_seconds(work, state_bytes)
        peer_id = events(leaver, "ready")[0]["peer_id"]
        time.sleep(options.seconds or 60)
        process.terminate()
        stopped_at = time.time()
        saved_s = None

        def is_time_to_kill() -> bool:
            nonlocal saved_s
            elapsed_s = time.time() - stopped_at
            if saved_s is None and any(event["name"] == "saved" for event in events(leaver, "check")):
                saved_s = elapsed_s
            if options.kill == "early":
                return elapsed_s >= max(120 / SCALE, 2 * disk_s)
            if saved_s is None or options.kill == "saved":
                return saved_s is not None
            trained = STEP_TOKENS * len(steps_until(leaver, math.inf))
            return min(committed_tokens(leaver, peer_id, [math.inf] * FRAGMENTS)) >= trained

        wait_for(is_time_to_kill, process, leaver)
        kill(process)
        killed_s = time.time() - stopped_at
        steps = len(steps_until(leaver, math.inf))
        for file in work / "go", leaver / "resumed":
            file.unlink()
        again = start_peer(leaver, options.level, GPU_STEP_S, words)
        try:
            wait_for((leaver / "resumed").exists, again, leaver)
        finally:
            kill(again)
    resumed = [Resumed(*one) for one in json.loads((leaver / "resumed").read_bytes())]
    committed = committed_tokens(stayer, peer_id, [one.version for one in resumed])
    return {
        "state_gb": round(state_bytes * SCALE / 1e9),
        "minutes_of_the_disk": round(disk_s * SCALE / 60, 1),
        "minutes_until_safe": saved_s and round(saved_s * SCALE / 60, 1),
        "minutes_until_killed": round(killed_s * SCALE / 60, 1),
        "trained": STEP_TOKENS * steps,
        "committed_and_pending": sorted({a + b.pending_tokens for a, b in zip(committed, resumed, strict=True)}),
        "pending": sorted({one.pending_tokens for one in resumed}),
        "optimizers_resumed": sum(one.optimizer_steps == steps for one in resumed),
        "warnings": sorted({event["text"][:100] for event in events(leaver, "warning")}),
    }


def swarm_ns_per_value(work: Path, seconds: float) -> float:
    write_run(work / "run.yaml", fragments=LARGE_FRAGMENTS)
    stopped_at, _ = run_peers(work, "memory", GPU_STEP_S / 4, seconds, ["--no-validation"])
    costs = []
    for folder in work / "0", work / "1":
        steps = [step for step in steps_until(folder, stopped_at) if step.rounds >= 1]
        costs.append((steps[-1].cpu_s - steps[0].cpu_s) / (steps[-1].rounds - steps[0].rounds))
    return 1e9 * sum(costs) / len(costs) / VALUES


def hivemind_ns_per_value() -> float:
    hivemind = import_whole_hivemind()
    torch.set_num_threads(1)
    local = {"host_maddrs": ["/ip4/127.0.0.1/tcp/0"], "nat_port_map": False, "auto_nat": False, "use_relay": False}
    first = hivemind.DHT(start=True, startup_timeout=90, **local)
    nodes = [first, hivemind.DHT(first.get_visible_maddrs(), start=True, startup_timeout=90, **local)]
    shape = LARGE_FRAGMENTS, VALUES // LARGE_FRAGMENTS
    compression = hivemind.compression.Float16Compression()
    settings = {"prefix": "round", "target_group_size": 2, "compression": compression, "start": True}
    averagers = [hivemind.DecentralizedAverager([torch.zeros(shape)], node, **settings) for node in nodes]
    weights = [torch.zeros(shape, requires_grad=True) for _ in nodes]
    optimizers = [torch.optim.SGD([one], 0.7, 0.9, nesterov=True, fused=True) for one in weights]
    seconds = []
    try:
        for _ in range(HIVEMIND_ROUNDS):
            working = [one.detach() + 1e-4 * torch.randn(shape) for one in weights]
            began_s = cpu_seconds()
            for averager, shared, own in zip(averagers, weights, working, strict=True):
                with averager.get_tensors() as (drift,):
                    torch.sub(shared.detach(), own, out=drift)
            for step in [averager.step(wait=False, timeout=120) for averager in averagers]:
                assert len(step.result()) == 2
            for averager, optimizer, shared, own in zip(averagers, optimizers, weights, working, strict=True):
                with averager.get_tensors() as (shared.grad,):
                    optimizer.step()
                own.copy_(shared.detach())
            seconds.append(cpu_seconds() - began_s)
    finally:
        for process in *averagers, *nodes:
            process.shutdown()
    return 1e9 * sum(seconds[1:]) / (HIVEMIND_ROUNDS - 1) / len(nodes) / VALUES


def round_cost(work: Path, options: argparse.Namespace) -> dict[str, Any]:
    ours = swarm_ns_per_value(work, options.seconds or 40)
    theirs = hivemind_ns_per_value()
    return {"swarm_ns": round(ours, 1), "hivemind_ns": round(theirs, 1), "ratio": round(ours / theirs, 2)}


def main(argv: Sequence[str] | None = None) -> None:
    measures = {"share": gpu_share, "cost": round_cost, "stop": killed_stop}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=measures)
    parser.add_argument(
        "--level", choices=LEVELS, default="buffered", help="for share and stop: where the global state is"
    )
    parser.add_argument("--seconds", type=float, help="of training (365 for share, which stand for one checkpoint)")
    parser.add_argument("--validation", action="store_true", help="for share: validate one row")
    parser.add_argument("--no-rounds", action="store_true", help="for share: a control with rounds only at the stop")
    parser.add_argument("--kill", choices=("early", "saved", "round"), default="saved", help="for stop: when")
    options = parser.parse_args(argv)
    with tempfile.TemporaryDirectory() as folder:
        print(json.dumps(measures[options.what](Path(folder), options)))


if __name__ == "__main__":
    main()

"""Stops a real peer of a tiny run in each way, and checks that it exits with 0 and resumes with its optimizer.

    PYTHONPATH=scripts python -m benches.scale.stops [--stages] [--ways stop --checkpoint-s 360]

    timeout   the peer runs under `timeout`, which gets Ctrl+C together with it, and passes that on
    group     SIGTERM to its process group
    job       SIGTERM to each of its processes, as from Slurm
    init      it is process 1 of a PID namespace, as in a container, and gets SIGTERM. This needs root
    stop      swarm stop
    page      the button of its page

A friend trains with it all the time. With `--checkpoint-s`, syncing a checkpoint takes that long during the stop.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import yaml

from benches.scale.paced_rounds import SCRIPTS, events, kill, wait_for

WAYS = ("timeout", "group", "job", "init", "stop", "page")
WRAPPERS = {"timeout": ["timeout", "8h"], "init": ["unshare", "--pid", "--fork", "--mount-proc"]}
FRAGMENTS = 2
MODEL = {"model_type": "llama", "hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2, "vocab_size": 257}
RUN = {
    "name": "stops",
    "format": 10,
    "model": {"config": MODEL | {"num_hidden_layers": FRAGMENTS, "bos_token_id": 256, "eos_token_id": 256}},
    "fragments": FRAGMENTS,
    "data": {"stdlib": True},
    "train": {"sequence_length": 32, "batch_sequences": 4, "total_tokens": 100_000_000},
    "averaging": {"tokens_per_round": 2_000},
}
STEP_PAUSE_S = 0.1


def run_watched_peer() -> None:
    """Writes its optimizers' steps to the file `resumed`, and syncs slowly while the file `slow` has a time."""
    from swarm.__main__ import main as run_command
    from swarm.host.program import quiet_libraries

    quiet_libraries(False)
    from swarm.checkpoint.resume_state import PausedState
    from swarm.train.updates import Updates

    resume, fsync, train = PausedState.resume_optimizers, os.fsync, Updates.train

    def resume_and_tell(paused: PausedState, optimizers: dict[int, Any]) -> None:
        resume(paused, optimizers)
        Path("resumed").write_text(json.dumps([one.steps for one in optimizers.values()]), encoding="ascii")

    def slow_fsync(descriptor: int) -> None:
        if Path("slow").exists() and "objects/.fragment-" in os.readlink(f"/proc/self/fd/{descriptor}"):
            time.sleep(float(Path("slow").read_text(encoding="ascii")))
        fsync(descriptor)

    def train_slowly(*arguments: Any, **options: Any) -> Any:
        time.sleep(STEP_PAUSE_S)
        return train(*arguments, **options)

    with (
        mock.patch.object(PausedState, "resume_optimizers", resume_and_tell),
        mock.patch.object(os, "fsync", slow_fsync),
        mock.patch.object(Updates, "train", train_slowly),
    ):
        run_command()


def start(folder: Path, words: Sequence[str], wrapper: Sequence[str] = ()) -> subprocess.Popen[bytes]:
    folder.mkdir(exist_ok=True)
    command = [*wrapper, sys.executable, "-m", "benches.scale.stops", "peer", *words]
    command += "--home home --ui json --threads 1 --listen /ip4/127.0.0.1/tcp/0 --mdns off --page on".split()
    command += "--no-compile --no-validation".split()
    with (folder / "events").open("wb") as out:
        environment = os.environ | {"PYTHONPATH": f"{SCRIPTS}{os.pathsep}{SCRIPTS.parent}"}
        return subprocess.Popen(command, cwd=folder, stdout=out, env=environment, start_new_session=True)


def stop(way: str, process: subprocess.Popen[bytes], folder: Path) -> None:
    job = psutil.Process(process.pid)
    match way:
        case "timeout":
            os.killpg(process.pid, signal.SIGINT)
        case "group":
            os.killpg(process.pid, signal.SIGTERM)
        case "job":
            for one in job, *job.children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    one.terminate()
        case "init":
            job.children()[0].terminate()
        case "stop":
            command = [sys.executable, "-m", "swarm", "stop", "--home", str(folder / "home")]
            subprocess.run(command, check=True, stdout=sys.stderr)
        case "page":
            [url] = [event["text"].split()[0] for event in events(folder, "check") if event["name"] == "page"]
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            opener.open(f"{url.rstrip('/')}/finish", data=b"").close()


def saved_steps(folder: Path) -> list[int]:
    manifests = [json.loads(path.read_bytes()) for path in folder.glob("home/runs/*/paused/manifest.json")]
    return [fragment["steps"] for manifest in manifests for fragment in manifest["fragments"].values()]


def seconds_until_safe(folder: Path, began: float) -> float | None:
    """When the peer has said that it is safe to switch off."""
    [journal] = folder.glob("home/runs/*/events.jsonl")
    times = [
        event["time"] for event in map(json.loads, journal.read_bytes().splitlines()) if event.get("name") == "saved"
    ]
    return round(times[-1] - began, 2) if times and times[-1] > began else None


def try_ways(work: Path, options: argparse.Namespace) -> list[dict[str, Any]]:
    (work / "run.yaml").write_text(yaml.safe_dump(RUN), encoding="utf-8")
    friend, folder = work / "friend", work / "peer"
    spans = [["--fragments", span] if options.stages else [] for span in ("0:1", "1:2")]
    results: list[dict[str, Any]] = []
    with contextlib.ExitStack() as stack:
        process = start(friend, ["--new-swarm", "--run", str(work / "run.yaml"), *spans[0]])
        stack.callback(kill, process)
        wait_for(partial(events, friend, "ready"), process, friend)
        words = ["--initial-peers", events(friend, "ready")[0]["maddrs"][0], *spans[1]]
        for way in [*options.ways, None]:
            process = start(folder, words, WRAPPERS.get(way, ()))
            stack.callback(kill, process)
            wait_for(lambda: any(event["counted"] for event in events(folder, "round")), process, folder)
            if results:
                results[-1]["resumed_steps"] = json.loads((folder / "resumed").read_bytes())
                results[-1]["warnings_then"] = [event["text"] for event in events(folder, "warning")]
            if way is None:
                break
            (folder / "slow").write_text(str(options.checkpoint_s / (1 if options.stages else FRAGMENTS)), "ascii")
            began = time.time()
            stop(way, process, folder)
            code = process.wait()
            (folder / "slow").unlink()
            result = {"way": way, "exit_code": code, "seconds": round(time.time() - began, 1)}
            result["seconds_until_safe"] = seconds_until_safe(folder, began)
            results.append(result | {"saved_steps": saved_steps(folder)})
    return results


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS)
    parser.add_argument("--stages", action="store_true", help="the friend holds the first layer, and the peer the last")
    parser.add_argument("--checkpoint-s", type=float, default=0.0)
    with tempfile.TemporaryDirectory() as folder:
        results = try_ways(Path(folder), parser.parse_args(argv))
    for result in results:
        print(json.dumps(result))
    is_clean = (one["exit_code"] == 0 and one["seconds_until_safe"] and all(one["resumed_steps"]) for one in results)
    return int(not all(is_clean) or any(one["saved_steps"] != one["resumed_steps"] for one in results))


if __name__ == "__main__":
    if sys.argv[1:2] == ["peer"]:
        run_watched_peer()
    sys.exit(main())

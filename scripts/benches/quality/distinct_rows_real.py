"""`distinct_rows` with real peers, on a data set of a local hub.

    python -m benches.quality.distinct_rows_real [--peers 3] [--rows 20000]

One peer runs `swarm start MODEL bench/rows --from-scratch`, and the others join it. A peer is killed after a third of
the pass, and a newcomer joins. The peers are paced, so that the result does not depend on this machine's speed.
"""

from __future__ import annotations

import argparse
import importlib
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

STEP_S = 0.25
TIMEOUT_S = 600
HELD_OUT_PERCENT = 1
ROW_CHARS = 63


def run_peer(folder: Path, name: str, arguments: list[str]) -> None:
    """In a child process. The peer draws text once the file `go` exists, and appends its row numbers to `read`."""
    from benches.quality.distinct_rows import numbers_in
    from swarm.__main__ import main as swarm
    from swarm.data.stream.mixture import Mixture

    draw = Mixture.next_batch

    def logged(mixture: Mixture, num_sequences: int) -> Any:
        wait_for((folder / "go").exists)
        time.sleep(STEP_S)
        batch = draw(mixture, num_sequences)
        with (folder / "read").open("a") as file:
            file.write("".join(f"{number} {name}\n" for number in numbers_in(batch)))
        return batch

    Mixture.next_batch = logged  # type: ignore[method-assign, assignment]
    os.dup2(os.open(folder / f"{name}.events", os.O_WRONLY | os.O_CREAT), sys.stdout.fileno())
    sys.argv[1:] = [*arguments, f"--home={folder / name}", "--ui=json", "--threads=1", "--listen=/ip4/127.0.0.1/tcp/0"]
    swarm()


def wait_for(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + TIMEOUT_S
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError("the peers make no progress")
        time.sleep(0.5)
    return found


def complete_lines(path: Path) -> list[str]:
    return path.read_text().split("\n")[:-1] if path.exists() else []


def measure(folder: Path, *, peers: int, rows: int) -> list[list[str]]:
    """(row number, peer) of one pass."""
    from benches.quality.distinct_rows import MODEL, write_corpus
    from swarm.data.text.tokenizer import byte_tokenizer

    for module in ("swarm.participant.participant", "swarm.new_run.hub_data", "transformers.models.gptj.modeling_gptj"):
        importlib.import_module(module)  # once for all peers
    write_corpus(folder / "hub/datasets/bench/rows/main", "text", ".jsonl", files=1, rows=rows, chars=ROW_CHARS)
    byte_tokenizer().save_pretrained(folder / "model")
    (folder / "model/config.json").write_text(json.dumps(MODEL | {"bos_token_id": 256, "eos_token_id": 256}))
    processes = {}

    def start(name: str, *arguments: str) -> None:
        processes[name] = multiprocessing.get_context("fork").Process(target=run_peer, args=(folder, name, arguments))
        processes[name].start()

    def ready_event(name: str) -> Any:
        lines = complete_lines(folder / f"{name}.events")
        if not processes[name].is_alive():
            raise RuntimeError(f"{name} has ended: {lines[-3:]}")
        return next((event for event in map(json.loads, lines) if event["event"] == "ready"), None)

    trained = rows * (100 - HELD_OUT_PERCENT) // 100
    options = f"--from-scratch --open --sequence-length=64 --batch-size=16 --set=held_out_percent={HELD_OUT_PERCENT}"
    try:
        start("owner", "start", str(folder / "model"), "bench/rows", *options.split())
        join = ["peer", "--initial-peers", *wait_for(lambda: ready_event("owner"))["maddrs"]]
        for number in range(1, peers):
            start(f"friend-{number}", *join)
        wait_for(lambda: all(map(ready_event, processes)))
        (folder / "go").touch()
        wait_for(lambda: len(complete_lines(folder / "read")) >= trained / 3)
        processes["friend-1"].kill()
        start("newcomer", *join)
        wait_for(lambda: len(complete_lines(folder / "read")) >= trained)
    finally:
        for process in processes.values():
            process.kill()
            process.join()
    return [line.split() for line in complete_lines(folder / "read")[:trained]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, default=3)
    parser.add_argument("--rows", type=int, default=20_000)
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the peers' homes and events here")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.keep or Path(scratch)).absolute()
        serve = [sys.executable, "-m", "simulators.hub", str(folder / "hub")]
        with subprocess.Popen(serve, stdout=subprocess.PIPE, text=True) as hub:
            assert hub.stdout is not None
            os.environ.update(  # the libraries read these when they are imported
                HF_ENDPOINT=hub.stdout.readline().strip(),
                HF_HOME=str(folder / "hf"),
                NO_PROXY="127.0.0.1",
                HF_UPDATE_DOWNLOAD_COUNTS="0",
                HF_HUB_DISABLE_TELEMETRY="1",
            )
            try:
                read = measure(folder, peers=options.peers, rows=options.rows)
            finally:
                hub.kill()
    numbers, names = zip(*read, strict=True)
    print(f"{len(set(numbers)) / len(numbers):.1%} of {len(numbers):,} rows are distinct")
    print(", ".join(f"{name} read {names.count(name):,}" for name in sorted(set(names))))


if __name__ == "__main__":
    main()

"""Time and memory to read one text file: a process opens it as a peer does, draws a first batch, and reads until the
text is prepared. A second process then resumes from its position."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import tempfile
import time
from pathlib import Path
from typing import Any

from experiments.stages import memory
from swarm.config import run_from_dict
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.shards import find_shards
from swarm.participant.text.training_text import open_text
from swarm.units import format_bytes

WAYS: dict[str, dict[str, Any]] = {"data": {}, "kept": {"streaming": False}, "streamed": {"streaming": True}}
MODEL = {"model_type": "gptj", "vocab_size": 50400, "n_embd": 16, "n_layer": 1, "n_head": 2, "rotary_dim": 4}
BATCHES = 300


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("files", nargs="+", type=Path, help="such as a.txt b.jsonl c.parquet")
    parser.add_argument("--ways", nargs="+", choices=tuple(WAYS), default=tuple(WAYS), help="as `data`, or a source")
    parser.add_argument("--tokenizer", default="bytes", help="of the run (bytes)")


def measure(options: argparse.Namespace) -> list[dict[str, Any]]:
    found = []
    for file, way in [(file, way) for file in options.files for way in options.ways]:
        text = {"files": [str(file.absolute())], **WAYS[way]}
        train, place = {"sequence_length": 512}, {"data": text} if way == "data" else {"sources": {way: text}}
        run = {"name": way, "model": {"config": MODEL}, "tokenizer": options.tokenizer, "train": train, **place}
        with tempfile.TemporaryDirectory(dir=file.absolute().parent) as cache:
            state: dict[str, Any] = {}
            for start in ("first", "again", "middle") if way == "streamed" else ("first", "again"):
                if start == "middle":
                    state = _in_the_middle(run, state, Path(cache))
                with multiprocessing.get_context("spawn").Pool(1) as pool:
                    figures, state = pool.apply(_read, (run, state, Path(cache)))
                found.append({"file": file.name, "bytes": file.stat().st_size, "way": way, "start": start, **figures})
                print(table(found[-1:]).splitlines()[-1], flush=True)
    return found


def _in_the_middle(run: dict[str, Any], state: dict[str, Any], cache: Path) -> dict[str, Any]:
    """The position and the cache of a peer that has streamed half of the file."""
    [shard] = find_shards(run_from_dict(run, origin="text").sources["streamed"], cache=cache)
    middle = sum(1 for _ in shard.samples()) // 2
    return {"phases": {"0": state["phases"]["0"] | {"places": {"streamed": [0, 0, middle, 0]}}}}


def _read(run: dict[str, Any], saved: dict[str, Any], cache: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    before, began, cpu = memory.peak_bytes(os.getpid()), time.monotonic(), time.process_time()
    stream = open_text(
        run_from_dict(run, origin="text"),
        reader="anna",
        saved=saved,
        cache=cache,
        swarm_tokens=lambda: 0,
        warn=print,
        files=LocalFiles(),
    )
    stream.next_batch(8)
    figures = {"seconds": time.monotonic() - began, "cpu_seconds": time.process_time() - cpu}
    for _ in range(BATCHES):
        stream.next_batch(8)
    while list(cache.glob("text/*.partial")):
        time.sleep(0.1)
        stream.next_batch(8)
    return {**figures, "peak_bytes": memory.peak_bytes(os.getpid()) - before}, stream.state()


def table(result: list[dict[str, Any]]) -> str:
    lines = ["| file | read as | start | first batch | of it CPU | memory |", "|---|---|---|---|---|---|"]
    return "\n".join(
        lines
        + [
            f"| {row['file']}, {format_bytes(row['bytes'])} | {row['way']} | {row['start']} | {row['seconds']:.1f} s | "
            f"{row['cpu_seconds']:.1f} s | {format_bytes(row['peak_bytes'])} |"
            for row in result
        ]
    )

"""How many of the rows that a swarm reads in one pass over a corpus are distinct.

    python -m benches.quality.distinct_rows [--peers 8] [--rows 200000]

Simulated peers read real files of numbered rows with the product's readers. They differ in speed, and learn of each
other's progress one to two seconds late. One is killed after a third of the pass, and another joins at its half.
"""

import argparse
import contextlib
import gzip
import json
import random
import re
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet

from swarm.config import RunConfig, run_from_dict
from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextStream
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.division import Division, divides_text
from swarm.data.shared.pass_split import ReadingReports
from swarm.peer.data.training_text import open_text

LAYOUTS = [
    ("text", ".jsonl", 1),
    ("text", ".parquet", 14),
    ("text", ".jsonl.gz", 1650),
    ("text", ".jsonl.gz", 1),
    ("p3", ".parquet", 20),
]
MODEL = {"model_type": "gptj", "vocab_size": 320, "n_layer": 1, "n_embd": 16, "n_head": 2, "rotary_dim": 4}


def numbered_row(kind: str, number: int, chars: int) -> dict[str, Any]:
    text = f"<{number}>{random.Random(number).randbytes(chars // 2).hex()}"[:chars]
    if kind == "chat":
        return {"messages": [{"role": "user", "content": text}, {"role": "assistant", "content": "yes"}]}
    return {"text": text} if kind == "text" else {"inputs": text, "targets": "yes"}


def write_corpus(folder: Path, kind: str, ending: str, *, files: int, rows: int, chars: int = 31) -> None:
    """With its end token, a text of the default length divides a sequence evenly, so that no number is cut in two."""
    folder.mkdir(parents=True, exist_ok=True)
    for index in range(files):
        numbers = range(rows * index // files, rows * (index + 1) // files)
        table = [numbered_row(kind, number, chars) for number in numbers]
        path = folder / f"train-{index:04}{ending}"
        if ending == ".parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(table), path, row_group_size=250)
        else:
            content = "".join(f"{json.dumps(row)}\n" for row in table).encode()
            path.write_bytes(gzip.compress(content) if ending.endswith(".gz") else content)


def run_on(text: dict[str, Any]) -> RunConfig:
    """`text` has the key `data` or `sources`."""
    document = {"name": "rows", "model": {"config": MODEL}, "fragments": 1}
    if "sources" in text:
        document["phases"] = [{"objective": "answers"}]
    return run_from_dict(document | {"train": {"sequence_length": 512}} | text, origin="the benchmark")


def numbers_in(batch: Batch) -> list[int]:
    rows = (bytes(row) for row in batch.tokens.clamp(max=255).tolist())
    return [int(number) for row in rows for number in re.findall(rb"<(\d+)>", row)]


class Readers:
    """Peers that only read, on a simulated clock."""

    def __init__(self, run: RunConfig, cache: Path) -> None:
        self.streams: dict[str, TextStream] = {}
        self.warnings: list[str] = []
        self._run = run
        self._cache = cache
        self._now = 0.0
        self._divisions: dict[str, Division] = {}
        self._under_way: dict[str, ReadingReports] = {}
        self._delivered: dict[str, ReadingReports] = {}

    def join(self, *names: str, saved: dict[str, Any] | None = None, files: LocalFiles | None = None) -> None:
        """Peers that join together know of each other, but not where the others will begin."""
        self._delivered = self._delivered | {name: {} for name in names}
        for name in names:
            self._divisions[name] = self._division_of(name)
            self.streams[name] = open_text(
                self._run,
                reader=name,
                saved=saved or {},
                cache=self._cache,
                swarm_tokens=lambda: 0,
                warn=self.warnings.append,
                files=files or LocalFiles(),
                division=self._divisions[name] if divides_text(self._run) else None,
            )

    def kill(self, name: str) -> None:
        self.streams.pop(name).close()

    def close(self) -> None:
        for name in list(self.streams):
            self.kill(name)

    def read(self) -> Iterator[int]:
        """The numbers of the rows that all peers read. Each draws one to three sequences in a second."""
        while True:
            batches = [stream.next_batch(1 + index % 3) for index, stream in enumerate(self.streams.values())]
            self._now += 1
            self._delivered = {name: self._under_way.get(name, {}) for name in self.streams}
            self._under_way = {name: self._divisions[name].reports() for name in self.streams}
            yield from (number for batch in batches for number in numbers_in(batch))

    def _division_of(self, name: str) -> Division:
        def others() -> dict[str, ReadingReports]:
            return {other: reports for other, reports in self._delivered.items() if other != name}

        return Division(name, others, clock=lambda: self._now)


def read_pass(run: RunConfig, cache: Path, *, peers: int, rows: int) -> list[int]:
    """The first `rows` numbers that a swarm reads, with a kill and a join."""
    with contextlib.closing(Readers(run, cache)) as readers:
        readers.join(*(f"peer-{index}" for index in range(peers)))
        numbers = readers.read()
        read = list(islice(numbers, rows // 3))
        readers.kill("peer-1")
        read += islice(numbers, rows // 6)
        readers.join("newcomer")
        return [*read, *islice(numbers, rows - len(read))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, default=8)
    parser.add_argument("--rows", type=int, default=200_000)
    options = parser.parse_args()
    for kind, ending, files in LAYOUTS:
        with tempfile.TemporaryDirectory() as folder:
            corpus = Path(folder, "corpus")
            write_corpus(corpus, kind, ending, files=files, rows=options.rows)
            source = {"format": kind, "files": [str(corpus)], "streaming": True, "held_out_percent": 0.01}
            run = run_on({"sources": {"corpus": source}})
            read = read_pass(run, Path(folder), peers=options.peers, rows=options.rows)
        print(f"{kind}, {files:,} x {ending}: {len(set(read)) / len(read):.1%} distinct", flush=True)


if __name__ == "__main__":
    main()

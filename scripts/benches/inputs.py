"""The work around the training, each beside its baseline in the same run. Times are CPU seconds on one thread.

chats     choosing the settings and making the rows of one pass, beside `load_dataset` and `Dataset.map` with the chat
          template, which finds no answers and packs nothing. Both have loaded their libraries on a small file before
sampling  one token from a vocabulary of Gemma's size, beside transformers' samplers
rows      the peak memory of a real `swarm start` that trains on 100 rows and a long one, beside its plan
files     a real `swarm start` until it is ready, on many files beside the same text in one file

All inputs are made of a JSON Lines file with a `question` and an `answer` in each row, such as GSM8K's.
"""

import argparse
import contextlib
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import psutil
import torch
lazy import datasets
lazy from transformers import AutoTokenizer, TopKLogitsWarper, TopPLogitsWarper

from benches import table as tables
from benches.commands import ROOT, peak_bytes, say
from swarm.data.files.listing import listing_once
from swarm.errors import SwarmError
lazy from swarm.data.stream.row_source import RowSource, SampleSource
lazy from swarm.data.text.special_tokens import SpecialTokens
lazy from swarm.data.text.tokenizer import load_tokenizer
lazy from swarm.inference.token_choice import choose_token
lazy from swarm.launch.chosen_text import choose_text
lazy from swarm.launch.settings import choose_settings

NAME, HELP = "inputs", "time and memory for chats, sampling, long rows and many files"
GEMMA_VOCABULARY = 262_144
SAMPLINGS = ({}, {"top_k": 64, "top_p": 0.95}, {"top_p": 0.95})
USUAL_ROWS, TRAINED_TOKENS = 100, 30_000
"""That is more than one pass over these rows and the long one"""
FILES_PER_FOLDER = 10
ROW_KINDS = ("chat", "pair", "task", "line")
FILE_KINDS = ("txt", "deep", "jsonl")

Row = dict[str, str]
Figure = tuple[str, float, float, str]
"""(case, ours, the baseline, unit)"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="JSON Lines with `question` and `answer`")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="which ones (all)")
    parser.add_argument("--model", default="EleutherAI/pythia-14m", help="for real starts (%(default)s)")
    parser.add_argument("--chat-model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="(%(default)s)")
    parser.add_argument("--chats", type=int, default=20_000, metavar="N", help="(20,000)")
    parser.add_argument("--megabytes", nargs="+", type=int, default=[0, 10, 60], metavar="N", help="(0 10 60)")
    parser.add_argument("--row-kinds", nargs="+", choices=ROW_KINDS, default=["chat"], help="a line has no spaces")
    parser.add_argument("--files", nargs="+", type=int, default=[20_000, 200_000], metavar="N", help="(both)")
    parser.add_argument("--file-kinds", nargs="+", choices=FILE_KINDS, default=["txt"], help="deep: ten in a folder")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # as in a peer
    rows = [json.loads(line) for line in options.data.read_text(encoding="utf-8").splitlines()]
    if options.quick:
        options.chats, options.megabytes, options.files = 200, [1], [200]
    figures = []
    for name in options.cases:
        with tempfile.TemporaryDirectory() as folder:
            for figure in CASES[name](options, rows, Path(folder)):
                say("{}: {:.2f} beside {:.2f} {}".format(*figure))
                figures.append(dict(zip(("case", "ours", "baseline", "unit"), figure, strict=True)))
    return {"figures": figures}


def table(result: dict[str, Any]) -> str:
    lines = [
        [case, f"{ours:.2f} {unit}", f"{baseline:.2f} {unit}", f"{ours / baseline:.2f}"]
        for case, ours, baseline, unit in map(dict.values, result["figures"])
    ]
    return tables.markdown(["case", "swarm", "baseline", "ratio"], lines)


def numbered(rows: list[Row], count: int) -> Iterator[Row]:
    """So many rows, with different questions."""
    for number, row in zip(range(count), itertools.cycle(rows)):
        yield {"question": f"{number}. {row['question']}", "answer": row["answer"]}


def as_chat(row: Row) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": row["question"]}, {"role": "assistant", "content": row["answer"]}]}


def write_lines(path: Path, records: Iterable[dict[str, Any]]) -> Path:
    with path.open("w", encoding="utf-8") as file:
        file.writelines(json.dumps(record) + "\n" for record in records)
    return path


def cpu_seconds(work: Callable[..., object], *arguments: Any) -> float:
    began = time.process_time()
    work(*arguments)
    return time.process_time() - began


def chats(options: argparse.Namespace, rows: list[Row], folder: Path) -> Iterator[Figure]:
    @listing_once()
    def with_swarm(path: Path) -> list[float]:
        """The seconds until each block of rows is made."""
        began, seconds = time.process_time(), []
        run, _ = choose_settings(choose_text(str(path)), options.chat_model, lora=True, chat=True)
        tokenizer, ((name, source),) = load_tokenizer(run), run.sources.items()
        special, samples = SpecialTokens.of(tokenizer, len(tokenizer)), SampleSource(name, source, cache=folder)
        packed = RowSource(samples, "causal", run, tokenizer, special, key="")
        blocks = packed.open_blocks()
        for number in range(blocks.num_blocks):
            packed.read_block(blocks, 0, number)
            seconds.append(time.process_time() - began)
        return seconds

    def with_datasets(path: Path) -> None:
        loaded = datasets.load_dataset("json", data_files=str(path), split="train", cache_dir=str(folder))
        loaded.map(
            lambda batch: tokenizer.apply_chat_template(batch["messages"], return_dict=True),
            batched=True,
            remove_columns="messages",
        )

    datasets.disable_progress_bars()
    small, large = (write_lines(folder / f"{n}.jsonl", map(as_chat, numbered(rows, n))) for n in (100, options.chats))
    tokenizer = AutoTokenizer.from_pretrained(options.chat_model)
    with_swarm(small)
    with_datasets(small)
    ours, theirs = with_swarm(large), cpu_seconds(with_datasets, large)
    yield f"{options.chats:,} chats", ours[-1], theirs, "s"
    yield "the same until training can begin", ours[0], theirs, "s"


def sampling(options: argparse.Namespace, rows: list[Row], folder: Path) -> Iterator[Figure]:
    generator, draws = torch.Generator().manual_seed(0), 2 if options.quick else 100
    ranks = 1 + torch.randperm(GEMMA_VOCABULARY, generator=generator)
    logits = -1.1 * ranks.log()  # Zipf's law, so that `top_p` keeps many tokens

    def with_swarm(filters: dict[str, Any]) -> None:
        choose_token(logits, generator, temperature=1.0, **filters)

    def with_transformers(filters: dict[str, Any]) -> None:
        scores: Any = logits[None]
        for name, value in filters.items():
            scores = {"top_k": TopKLogitsWarper, "top_p": TopPLogitsWarper}[name](value)(None, scores)
        torch.multinomial(scores.softmax(1), 1, generator=generator)

    def milliseconds(draw: Callable[..., None], filters: dict[str, Any]) -> float:
        draw(filters)
        return 1000 * sum(cpu_seconds(draw, filters) for _ in range(draws)) / draws

    for filters in SAMPLINGS:
        case = ", ".join(["one token", *(f"{name} {value}" for name, value in filters.items())])
        yield case, milliseconds(with_swarm, filters), milliseconds(with_transformers, filters), "ms"


@contextlib.contextmanager
def started(model: str, data: Path, *arguments: str) -> Iterator[tuple[int, Iterator[dict[str, Any]]]]:
    """The process id and the events of a new run, which is killed afterwards."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:
        command = [sys.executable, "-m", "swarm", "start", model, str(data), "--home", home, "--ui", "json"]
        command += ["--threads", "1", "--listen", "/ip4/127.0.0.1/tcp/0", "--mdns", "off", *arguments]
        with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as peer:

            def events() -> Iterator[dict[str, Any]]:
                yield from map(json.loads, peer.stdout or ())
                raise SwarmError(f"the peer on {data.name} has ended early")

            try:
                yield peer.pid, events()
            finally:
                peer.kill()


def long_rows(options: argparse.Namespace, rows: list[Row], folder: Path) -> Iterator[Figure]:
    forms: dict[str, Callable[[Row], dict[str, Any]]] = {
        "chat": as_chat,
        "pair": lambda row: {"prompt": row["question"], "chosen": row["answer"], "rejected": "I do not know."},
        "task": lambda row: {"inputs": row["question"], "targets": row["answer"]},
        "line": lambda row: {"text": row["question"]},
    }
    text = " ".join(row["question"] for row in rows).encode("ascii", "ignore").decode()
    for kind, megabytes in itertools.product(options.row_kinds, options.megabytes):
        size, words = megabytes * 10**6, "".join(text.split()) if kind == "line" else text
        long = {"question": (words * (1 + size // len(words)))[: max(size, 100)], "answer": "It is long."}
        data = write_lines(folder / "rows.jsonl", map(forms[kind], [*numbered(rows, USUAL_ROWS), long]))
        cuts = () if kind == "line" else ("--set", "cut_prompts=true")
        planned = 0.0
        with started(options.model, data, *cuts) as (pid, events):
            for event in events:
                if event.get("name") == "memory" and (
                    found := re.search(r"(?s).*(?:main memory +|up to )([\d.]+) ([GM])B", event["text"])
                ):
                    planned = planned or float(found[1]) / (1 if found[2] == "G" else 1000)
                if event["event"] == "complete" or (event["event"] == "progress" and event["tokens"] > TRAINED_TOKENS):
                    break
            yield f"a {kind} of {megabytes} MB, beside the plan", peak_bytes(pid) / 1e9, planned, "GB"


def many_files(options: argparse.Namespace, rows: list[Row], folder: Path) -> Iterator[Figure]:
    def seconds_until_ready(data: Path) -> float:
        with started(options.model, data) as (pid, events):
            next(event for event in events if event["event"] == "ready")
            return float(sum(psutil.Process(pid).cpu_times()[:2]))

    for kind, count in itertools.product(options.file_kinds, options.files):
        ending = ".jsonl" if kind == "jsonl" else ".txt"
        many, one = folder / f"{kind}-{count}", folder / f"{kind}-{count}{ending}"
        with one.open("w", encoding="utf-8") as whole:
            for number, row in enumerate(numbered(rows, count)):
                text = (json.dumps(as_chat(row)) if kind == "jsonl" else " ".join(row.values())) + "\n"
                parent = many.joinpath(*f"{number // FILES_PER_FOLDER:08}") if kind == "deep" else many
                parent.mkdir(parents=True, exist_ok=True)
                (parent / f"{number}{ending}").write_text(text, encoding="utf-8")
                whole.write(text)
        yield f"{count:,} files ({kind}), beside one", seconds_until_ready(many), seconds_until_ready(one), "s"


CASES = {"chats": chats, "sampling": sampling, "rows": long_rows, "files": many_files}

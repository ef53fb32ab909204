#!/usr/bin/env python3
"""Feeds damaged files and odd rows to the readers of training data and of YAML. Any error other than a ConfigError, and
any input that takes more than 10 seconds, is printed with its seed.

    scripts/fuzz_readers.py --seconds 1800
    scripts/fuzz_readers.py --seed 1234 --count 1
"""

import argparse
import contextlib
import csv
import gzip
import io
import itertools
import json
import random
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import numpy as np

from swarm.config import SourceConfig, load_run
from swarm.data.examples.chat_examples import ChatExamples
from swarm.data.examples.few_shot import SampleGroup
from swarm.data.sources.shards import find_shards
from swarm.data.stream.row_source import pack_rows
from swarm.data.text.chat_template import PLAIN
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError

CALL = {"id": "a", "type": "function", "function": {"name": "add", "arguments": '{"a": 1}'}}
ASKED, SAID = {"role": "user", "content": "Who?"}, {"role": "assistant", "content": "Me.", "reasoning": "Hm."}
PARTS = [{"type": "text", "text": "a"}, {"type": "tool_use", "name": "add", "input": {}}]
NODE = {"parent": None, "message": {"author": {"role": "user"}, "content": {"parts": ["a"]}}}
ROWS = [
    {"text": "Words."},
    {"prompt": "The sky", "completion": " is.", "label": True},
    {"inputs": "a", "targets": "b"},
    {"messages": [ASKED, {**SAID, "tool_calls": [CALL]}, {"role": "tool", "content": "2"}, SAID], "tools": [CALL]},
    {"messages": [ASKED, {**SAID, "content": PARTS}, ASKED, SAID], "system": "Be brief.", "response": "a"},
    {"conversations": [ASKED, {"from": "function_call", "value": '{"name": "add"}'}], "chosen": SAID},
    {"question": "a", "choices": ["b", "c"], "answer": 1, "rationale": "d", "history": [["e", "f"]]},
    {"mapping": {"a": NODE}, "current_node": "a"},
    {"chat_messages": [{"sender": "human", "text": "a"}]},
    {"data": [{"text": "a"}]},
    {"cells": [{"source": ["a"]}]},
    {"Definition": ["a"], "Instances": [{"input": "b"}]},
]
VALUES = [
    None,
    True,
    0,
    1.5,
    "",
    " ",
    "\n",
    "[",
    "{}",
    "<eos>",
    "</think>",
    "\ud83d",
    "word " * 80,
    "assistant",
    "tool",
    "system",
    [],
    {},
    [[]],
    [None],
    ASKED,
    SAID,
    CALL,
    PARTS,
]
RUN = b"name: a\ndata: {stdlib: true}\nmodel: {config: &a {model_type: gptj}}\ntrain: {betas: [0.9, 1e-3]}\n"
BYTES = [b"\0", b"\xff\xfe", b'"', b"\r", b"\n", b",", b"[", b"{", b"]", b"}", b"\\", b"*a", b"!!int ", b"<<: "]


def mutate(value, rng):
    if rng.random() < 0.06:
        return rng.choice([*VALUES, json.dumps(value), [value]])
    if isinstance(value, dict):
        return {key: mutate(item, rng) for key, item in value.items() if rng.random() > 0.03}
    if isinstance(value, list):
        return [mutate(item, rng) for item in value for _ in range(rng.choices([0, 1, 2], [1, 18, 1])[0])]
    return value


def damage(content, rng):
    for _ in range(rng.choice([0, 0, 1, 5])):
        at = rng.randrange(len(content) + 1)
        content = content[:at] + rng.choice([b"", *BYTES]) + content[at + rng.choice([0, 1, 9, 999]) :]
    return content


def draw_file(rng):
    """(name, content)"""
    shape, kind = rng.choice(ROWS), rng.choice([".jsonl", ".jsonl", ".json", ".csv", ".ipynb", ".txt", ""])
    rows = [mutate(shape, rng) for _ in range(rng.choice([1, 4]))]
    if kind == ".csv":
        table = [[row.get(key) for key in shape] if isinstance(row, dict) else [row] for row in rows]
        csv.writer(written := io.StringIO()).writerows([shape, *table])
        text = written.getvalue()
    else:
        text = json.dumps(rows, indent=1) if kind == ".json" and len(rows) > 1 else "\n".join(map(json.dumps, rows))
    content = damage(text.encode(rng.choice(["utf-8"] * 9 + ["utf-16"]), "replace"), rng)
    if rng.random() < 0.1:
        return f"a{kind}.gz", damage(gzip.compress(content, mtime=0), rng)
    return f"a{kind}", content


def try_seed(seed, folder, examples):
    rng = random.Random(seed)
    name, content = ("run.yaml", damage(RUN, rng)) if seed % 10 == 0 else draw_file(rng)
    (folder / name).write_bytes(content)
    if name == "run.yaml":
        with contextlib.suppress(ConfigError):
            load_run(folder / name)
        return
    for format_name in ("text", "chat", rng.choice(["cot", "p3", "natural-instructions"])):
        with contextlib.suppress(ConfigError):
            (shard,) = find_shards(SourceConfig(format=format_name, files=[str(folder / name)], streaming=True))
            groups = [SampleGroup((sample,)) for sample in shard.samples() if sample.text.encode()]
            if format_name == "chat":
                pack_rows(examples.make(groups, np.random.RandomState(0)), length=128, pad=0)


def raise_timeout(number, frame):
    raise RuntimeError("no end after 10 seconds")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--count", type=int)
    options = parser.parse_args()
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = PLAIN
    examples, failures = ChatExamples(tokenizer, length=128, end=256), set()
    deadline, tried = time.monotonic() + options.seconds, 0
    signal.signal(signal.SIGALRM, raise_timeout)
    with tempfile.TemporaryDirectory() as folder:
        for seed in itertools.islice(itertools.count(options.seed), options.count):
            if time.monotonic() > deadline:
                break
            tried += 1
            signal.alarm(10)
            try:
                try_seed(seed, Path(folder), examples)
            except Exception as error:
                place = tuple(traceback.extract_tb(error.__traceback__)[-1][:2])
                if place not in failures:
                    print(f"seed {seed}: {traceback.format_exc(limit=-3)}")
                failures.add(place)
    signal.alarm(0)
    print(f"{tried:,} files, {len(failures)} different failures")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())

#!/usr/bin/env python3
"""Reads inputs of a usual size, of ten times that, and past each limit of the readers, and prints the CPU time and the
growth of memory. Each runs in a process of its own that is capped at 60 s of CPU and 2 GB more memory (Linux).

    scripts/data_limits.py [NAME ...]
"""

import gzip
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
import zipfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import numpy as np
import psutil
import zstandard

from swarm.config import SourceConfig
from swarm.config.reader import load_yaml
from swarm.data.examples.chat_examples import ChatExamples
from swarm.data.examples.few_shot import SampleGroup
from swarm.data.sources.shards import find_shards
from swarm.data.text.chat_template import PLAIN
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError

CPU_CAP_S, MEMORY_CAP_BYTES, MB = 60, 2 * 10**9, 10**6
WORDS = b"The cat sat by the door. " * 40_000
"""1 MB"""


def write(path, *blocks):
    with path.open("wb") as file:
        file.writelines(blocks)
    return path


def line(folder, megabytes):
    return write(folder / "a.jsonl", b'{"text": "', *[WORDS] * megabytes, b'"}\n')


def packed_list(folder, megabytes):
    row = gzip.compress(b'{"text": "' + WORDS + b'"},')
    return write(folder / "a.json.gz", gzip.compress(b"["), row * megabytes, gzip.compress(b"]"))


def packed_text(folder, megabytes):
    return write(folder / "a.jsonl.zst", zstandard.compress(b'{"text": "' + WORDS + b'"}\n') * megabytes)


def parquet(folder, megabytes, repeats=1):
    """Written by another process, whose memory is not counted."""
    column = f"pyarrow.DictionaryArray.from_arrays([0] * {repeats}, ['a ' * {megabytes * MB // 2}])"
    table = f"pyarrow.table({{'text': {column}}})"
    write_it = f"pyarrow.parquet.write_table({table}, sys.argv[1], compression='zstd', store_schema=False)"
    subprocess.run([sys.executable, "-c", f"import sys, pyarrow.parquet; {write_it}", folder / "a.parquet"], check=True)
    return folder / "a.parquet"


def repeats(folder, count):
    return parquet(folder, 1, repeats=count)


def nesting(folder, levels):
    return write(folder / "chat.jsonl", b'{"question": "a", "answer": ', b"[" * levels, b"1", b"]" * levels, b"}")


def messages(folder, count):
    said = [{"role": ("user", "assistant")[n % 2], "content": f"This is message {n}."} for n in range(count)]
    return write(folder / "chat.jsonl", json.dumps({"messages": said}).encode())


def notebook(folder, megabytes):
    return write(folder / "a.ipynb", b'{"cells": [{"source": "', *[WORDS] * megabytes, b'"}]}')


def docx(folder, megabytes):
    paragraphs = (b"<w:p><w:r><w:t>" + WORDS[:467] + b"</w:t></w:r></w:p>") * 2000 * megabytes
    start = b'<w:document xmlns:w="http://schemas.openxmlformats.org/wordprocessingml/2006/main"><w:body>'
    with zipfile.ZipFile(folder / "a.docx", "w") as archive:
        archive.writestr("word/document.xml", start + paragraphs + b"</w:body></w:document>")
    return folder / "a.docx"


def files(folder, count):
    """Past the limit they are reached through links to one folder, so that a million need not be written."""
    if count > 100_000:
        for name in ("texts", "links"):
            (folder / name).mkdir()
        files(folder / "texts", 1000)
        for number in range(count // 1000):
            (folder / "links" / str(number)).symlink_to(folder / "texts")
        return folder / "links" / "*" / "*"
    for number in range(count):
        write(folder / f"{number}.txt", WORDS[:1000])
    return folder


def aliases(folder, levels):
    lines = [f"a{n + 1}: &a{n + 1} [{f'*a{n}, ' * 10}]\n".encode() for n in range(levels)]
    return write(folder / "a.yaml", b"a0: &a0 x\n", *lines)


CASES = {
    line: ("MB", 1, 10, 100),
    packed_list: ("MB", 10, 100),
    packed_text: ("MB", 10, 100, 100_000),
    parquet: ("MB", 1, 10, 100),
    repeats: ("rows", 300, 3_000),
    nesting: ("levels", 5, 50, 100_000),
    messages: ("messages", 200, 2_000, 100_000),
    notebook: ("MB", 1, 10, 300),
    docx: ("MB", 1, 10, 40),
    files: ("files", 1_000, 10_000, 1_100_000),
    aliases: ("levels", 2, 3, 30),
}


def read(path, examples):
    if path.suffix == ".yaml":
        load_yaml(path)
        return "read"
    source, told = SourceConfig(format="chat" if path.stem == "chat" else "text", files=[str(path)]), []
    for shard in find_shards(source, warn=told.append):
        for sample in shard.samples():
            if source.format == "chat":
                list(examples.make([SampleGroup((sample,))], np.random.RandomState(0)))
    return told[0] if told else "read"


def measure(path, examples):
    """In a child process."""
    memory = psutil.Process().memory_info()
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_CAP_S, CPU_CAP_S))
    resource.setrlimit(resource.RLIMIT_AS, (memory.vms + MEMORY_CAP_BYTES,) * 2)
    began = time.process_time()
    try:
        result = read(path, examples)
    except ConfigError as error:
        result = error.summary
    grown = max(0, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - memory.rss)
    result = result.replace(f"{path.parent}/", "")[:150]
    print(f"{time.process_time() - began:6.2f} s {grown // MB:5} MB  {result}", flush=True)


def main():
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    tokenizer, failures = byte_tokenizer(), 0
    tokenizer.chat_template = PLAIN
    examples = ChatExamples(tokenizer, length=1024, end=256)
    for make, (unit, *sizes) in CASES.items():
        for size in sizes if make.__name__ in (sys.argv[1:] or [make.__name__]) else []:
            with tempfile.TemporaryDirectory() as folder:
                path = make(Path(folder), size)
                print(f"{make.__name__:<12}{size:>10,} {unit:<9}", end="", flush=True)
                if not (child := os.fork()):
                    status = 1
                    try:
                        measure(path, examples)
                        status = 0
                    finally:
                        os._exit(status)
                if os.waitpid(child, 0)[1]:
                    failures += 1
                    print("FAILED: an error, or over the cap")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())

"""Tokens per CPU-second that each objective turns into packed batches, and their shares of padding and targets.

Documents are random token ids with log-normal lengths, like those of web text or of tasks.
"""

from __future__ import annotations

import argparse
import math
import time
from typing import Any

import numpy as np
from benches import table as tables

from swarm.config.data import OBJECTIVES
from swarm.data.examples.objectives import make_objective
from swarm.data.examples.row_packing import PackedRow, Packer, to_batch
from swarm.data.text.special_tokens import SpecialTokens

LENGTH, VOCABULARY, SEQUENCES = 2048, 50_257, 16
GPTJ_TOKENS = SpecialTokens(50_256, (50_257, 50_258, 50_259), tuple(range(50_260, 50_400)))
MEDIAN_LENGTHS = {"web": 600, "tasks": 60}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--objective", nargs="+", default=list(OBJECTIVES), choices=OBJECTIVES, help="which ones (all)")
    parser.add_argument("--tokens", type=int, default=4_000_000, metavar="N", help="of text (4,000,000)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    tokens, rows = min(options.tokens, 200_000) if options.quick else options.tokens, []
    for texts, median in MEDIAN_LENGTHS.items():
        rng, documents, total = np.random.RandomState(0), [], 0
        while total < tokens:
            documents.append(rng.randint(0, VOCABULARY, max(1, int(rng.lognormal(math.log(median))))).astype(np.uint16))
            total += len(documents[-1])
        rows += [{"texts": texts, "objective": name, **one(name, documents)} for name in options.objective]
    return {"tokens": tokens, "sequence_length": LENGTH, "rows": rows}


def one(name: str, documents: list[Any]) -> dict[str, Any]:
    objective, rng = make_objective(name, sequence_length=LENGTH, special=GPTJ_TOKENS), np.random.RandomState(1)
    packer, waiting, batches, began = Packer(LENGTH, GPTJ_TOKENS.end), list[PackedRow](), [], time.process_time()
    for text in documents:
        for example in objective.examples(text, rng):
            waiting += packer.add(example)
        while len(waiting) >= SEQUENCES:
            batches.append(to_batch(waiting[:SEQUENCES]))
            del waiting[:SEQUENCES]
    seconds, sent = time.process_time() - began, max(1, sum(batch.numel() for batch in batches))
    return {
        "tokens_per_s": round(sum(map(len, documents)) / seconds),
        "padding_percent": round(100 * packer.padded / sent, 2),
        "target_percent": round(100 * sum(batch.num_targets for batch in batches) / sent, 1),
    }


def table(result: dict[str, Any]) -> str:
    rows = [(row | {"tokens_per_s": f"{row['tokens_per_s'] / 1e6:.1f}"}).values() for row in result["rows"]]
    return tables.markdown(["texts", "objective", "M tokens/s", "padding %", "targets %"], map(list, rows))

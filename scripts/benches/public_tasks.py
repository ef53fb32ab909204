"""Fine-tuning tasks from public data sets, and how a model is scored on their test rows.

The data is not part of the repository. Each task reads a subfolder of the data folder; docs/benchmarks.md says where
they are published.
"""

import csv
import json
import random
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

from swarm.errors import ConfigError
from swarm.model.compute.segment_attention import IGNORED

Pair = tuple[str, str]
"""(question, answer); plain text has no question"""
Example = tuple[list[int], list[int]]
"""the token ids of a prompt and of its answer"""
SCORED_TOKENS = 1024
"""in one forward pass"""


class Score(NamedTuple):
    right: float
    """percent of the answers that greedy generation gives token for token"""
    loss: float
    """nats per token of the answers"""


@dataclass(frozen=True)
class Task:
    train: list[Pair]
    test: list[Pair]
    by_loss: bool = False
    """exact answers are too rare to compare models by"""

    def write(self, file: Path) -> None:
        """The training rows, as a user would have them."""
        rows = (
            {"prompt": prompt_of(question), "completion": f" {answer}"} if question else {"text": answer}
            for question, answer in self.train
        )
        file.write_text("".join(json.dumps(row) + "\n" for row in rows))

    def score(self, model: Any, tokenizer: Any) -> Score:
        return score_tokens(model, examples_of(self.test, tokenizer))


def prompt_of(question: str) -> str:
    return f"Q: {question}\nA:"


def examples_of(pairs: Sequence[Pair], tokenizer: Any) -> list[Example]:
    return [
        (tokenizer(prompt_of(question)).input_ids, [*tokenizer(f" {answer}").input_ids, tokenizer.eos_token_id])
        if question
        else ([], tokenizer(answer).input_ids)
        for question, answer in pairs
    ]


@torch.no_grad()
def score_tokens(model: Any, examples: Sequence[Example]) -> Score:
    model.eval()
    waiting = sorted(examples, key=lambda example: -sum(map(len, example)))
    right, nats, count = 0, 0.0, 0
    while waiting:
        size = max(1, SCORED_TOKENS // sum(map(len, waiting[0])))
        batch, waiting = waiting[:size], waiting[size:]
        ids = pad_sequence([torch.tensor(prompt + answer) for prompt, answer in batch], batch_first=True)
        labels = [torch.tensor([IGNORED] * len(prompt) + answer) for prompt, answer in batch]
        wanted = pad_sequence(labels, batch_first=True, padding_value=IGNORED)[:, 1:]
        is_target = wanted != IGNORED
        hidden = model.base_model(input_ids=ids).last_hidden_state[:, :-1]
        logits, is_hit = model.get_output_embeddings()(hidden[is_target]), torch.ones_like(is_target)
        is_hit[is_target] = logits.argmax(-1) == wanted[is_target]
        right += int(is_hit.all(dim=1).sum())
        nats += float(functional.cross_entropy(logits, wanted[is_target], reduction="sum"))
        count += len(logits)
    return Score(100 * right / len(examples), nats / count)


def _shuffled(pairs: list[Pair]) -> list[Pair]:
    random.Random(0).shuffle(pairs)
    return pairs


def banking77(folder: Path) -> Task:
    def pairs(name: str) -> list[Pair]:
        with (folder / name).open(newline="", encoding="utf-8") as file:
            return _shuffled([(row["text"].strip(), row["category"].replace("_", " ")) for row in csv.DictReader(file)])

    return Task(pairs("train.csv")[:3000], pairs("test.csv")[:1000])


def bash_pairs(folder: Path) -> list[Pair]:
    """Short pairs of nl2bash, one for each command, so that no test command is trained on."""
    questions, commands = ((folder / name).read_text(encoding="utf-8").splitlines() for name in ("all.nl", "all.cm"))
    short = {pair[1]: pair for pair in zip(questions, commands, strict=True) if sum(map(len, pair)) < 160}
    return _shuffled(list(short.values()))


def nl2bash(folder: Path) -> Task:
    pairs = bash_pairs(folder)
    return Task(pairs[:1500], pairs[1500:1900], by_loss=True)


def snips(folder: Path) -> Task:
    def call(intent: str, parts: list[dict[str, str]]) -> Pair:
        arguments = ", ".join(f'{part["entity"]}="{part["text"].strip()}"' for part in parts if "entity" in part)
        return "".join(part["text"] for part in parts).strip(), f"{intent}({arguments})"

    def pairs(pattern: str) -> list[Pair]:
        # one of the files is not valid UTF-8
        files = [json.loads(file.read_text("utf-8", errors="replace")) for file in sorted(folder.glob(pattern))]
        return _shuffled([call(intent, row["data"]) for file in files for intent, rows in file.items() for row in rows])

    return Task(pairs("train_*_full.json")[:1500], pairs("validate_*.json"))


def grimm_text(folder: Path) -> str:
    return (folder / "2591-0.txt").read_text(encoding="utf-8")


def grimm(folder: Path) -> Task:
    """Paragraphs from the beginning of the book to train on, and from other tales at its end to test."""
    book = re.split(r"^\*\*\* ?(?:START|END).*$", grimm_text(folder), flags=re.MULTILINE)[1]
    paragraphs = [("", " ".join(lines.split())) for lines in book.split("\n\n") if 300 < len(lines) < 1000]
    return Task(paragraphs[:250], paragraphs[-50:], by_loss=True)


TASKS: dict[str, Callable[[Path], Task]] = {task.__name__: task for task in (banking77, nl2bash, snips, grimm)}


def task_folder(data: Path, name: str) -> Path:
    """Raises ConfigError if the data folder has no such data set."""
    if not (data / name).is_dir():
        raise ConfigError(
            f"there is no folder {data / name}",
            why="the public data sets are not part of the repository",
            do="download it; docs/benchmarks.md says where it is published",
        )
    return data / name

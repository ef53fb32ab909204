"""Does the recipe make a model classify better from a few examples? Two real peers train, and the owner exports.

    python -m benches.gpt_jt.few_shot DATA FOLDER
    python -m benches.gpt_jt.few_shot DATA FOLDER --seeds 0 --tokens 400k --alone --recipe-form=long

Unknown options go to `swarm start`. A prompt shows one solved example of each label, and asks for the label of a
further text. Neither SNIPS nor banking77 is trained on. Exports that FOLDER has already are not trained again.

written   the greedy answer is the label, and then ends
ranked    the label is the likeliest of those that the prompt shows
"""

import argparse
import csv
import json
import random
import re
import shutil
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches.tuning.all_weights import WatchedSwarm
from swarm.config import run_from_json
from swarm.evaluation.dataset import spread

UNSEEN_BOOKS = 3
PASSAGE_CHARS = 1000
PASSAGES = 20
"""of each unseen book"""
Labeled = Iterable[tuple[str, str]]


def train(folder: Path, command: list[str], *, is_alone: bool = False) -> None:
    """The owner's export is `export-0` in the folder."""
    if (folder / "export-0").exists():
        return
    folder.mkdir(exist_ok=True)
    limit = ["--max-upload", "20mbit"]
    with WatchedSwarm(folder, threads=1, timeout_s=4 * 3600) as swarm:
        owner = swarm.start("the owner", 0, [*command, *limit])
        if not is_alone:
            swarm.start("the friend", 1, ["swarm.peer", "--initial-peers", owner.last("ready", "maddrs")[0], *limit])
        swarm.until("all have left", lambda: not swarm.running())
        swarm.export(0, "--newest")
        for peer in swarm.peers:
            print(f"peer {peer.number} trained {peer.last('progress', 'tokens'):,} tokens", *peer.warnings, sep="\n")


def recipe_command(model: str, data: Path, folder: Path) -> list[str]:
    """Copies the books that are trained on into the folder."""
    (folder / "books").mkdir(parents=True, exist_ok=True)
    for book in _books(data)[UNSEEN_BOOKS:]:
        shutil.copyfile(book, folder / "books" / book.name)
    tasks = [f"ni={data}/tasks/natural-instructions", f"cot={data}/tasks/cot/mmlu-cot.json", "p3=none"]
    options = ["--recipe", "gpt-jt", "--tasks", *tasks, "--raft", "none", "--share-text", "--open"]
    return ["swarm", "start", model, str(folder / "books"), *options]


def unseen_passages(data: Path, count: int) -> list[str]:
    passages = []
    for book in _books(data)[:UNSEEN_BOOKS]:
        text = book.read_text(encoding="utf-8")
        passages += [text[start:][:PASSAGE_CHARS] for start in spread(range(0, len(text), PASSAGE_CHARS), count)]
    return passages


def _books(data: Path) -> list[Path]:
    return sorted((data / "litbank").glob("[0-9]*.txt"))


def snips(data: Path) -> Iterator[tuple[str, str]]:
    for file in sorted(data.glob("snips/validate_*")):
        [(intent, rows)] = json.loads(file.read_text(errors="replace")).items()
        label = re.sub("(?<=.)([A-Z])", r" \1", intent).lower()
        yield from (("".join(part["text"] for part in row["data"]), label) for row in rows)


def banking77(data: Path) -> Iterator[tuple[str, str]]:
    with (data / "banking77" / "test.csv").open(newline="") as file:
        yield from ((row["text"], row["category"].replace("_", " ").lower().strip("?")) for row in csv.DictReader(file))


DATA_SETS = {"SNIPS": (snips, 7), "banking77": (banking77, 5)}
"""How each is read, and the number of labels in a prompt"""


class Tree:
    """Texts with common beginnings as one sequence. A path lists the positions of a text's tokens."""

    def __init__(self) -> None:
        self.ids: list[int] = []
        self.depths: list[int] = []
        self.visible: list[list[int]] = []

    def extend(self, path: list[int], ids: list[int]) -> list[int]:
        for token in ids:
            path = [*path, len(self.ids)]
            self.ids.append(token)
            self.depths.append(len(path) - 1)
            self.visible.append(path)
        return path

    def log_probs(self, model: Any, positions: list[int]) -> dict[int, torch.Tensor]:
        mask = torch.full((len(self.ids), len(self.ids)), -1e30)
        for position, visible in enumerate(self.visible):
            mask[position, visible] = 0
        logits = model(
            torch.tensor([self.ids]),
            attention_mask=mask[None, None],
            position_ids=torch.tensor([self.depths]),
            logits_to_keep=torch.tensor(positions),
            use_cache=False,
        ).logits[0]
        return dict(zip(positions, logits.log_softmax(-1), strict=True))


class Scorer:
    """Scores a model with plain transformers. It reads a prompt as it was trained to."""

    def __init__(self, source: str) -> None:
        self._tokenizer = AutoTokenizer.from_pretrained(source)
        self._model = AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32).requires_grad_(False)
        run_file = Path(source) / "run.json"
        self._has_prefix = run_file.is_file() and run_from_json(run_file.read_bytes()).objective.has_prefix

    def loss(self, passages: list[str]) -> float:
        rows = (torch.tensor([self._tokenizer.encode(passage)]) for passage in passages)
        return fmean(self._model(row, labels=row).loss.item() for row in rows)

    def accuracy(self, rows: Labeled, ways: int, questions: int) -> tuple[float, float]:
        """The percentages (written, ranked)."""
        texts = defaultdict(list)
        for text, label in rows:
            texts[label.strip()].append(" ".join(text.split()))
        rng = random.Random(1)
        results = []
        for _ in range(questions // ways):
            results += self._ask({label: rng.sample(texts[label], 2) for label in rng.sample(sorted(texts), ways)})
        return 100 * fmean(written for written, _ in results), 100 * fmean(ranked for _, ranked in results)

    def _ask(self, pairs: dict[str, list[str]]) -> list[tuple[bool, bool]]:
        """`pairs` has a solved example and a question for each label."""
        answers = {label: self._encode(f" {label}") for label in pairs}
        shown = self._encode(
            "".join(f"Query: {text}\nLabel: {label}\n\n" for label, (text, _) in pairs.items()) + "Query:"
        )
        tree = Tree()
        common = [] if self._has_prefix else tree.extend([], shown)
        paths = {}
        for right, (_, question) in pairs.items():
            prompt = tree.extend(common or tree.extend([], shown), self._encode(f" {question}\nLabel:"))
            for position in prompt if self._has_prefix else ():
                tree.visible[position] = prompt
            for label, answer in answers.items():
                paths[right, label] = tree.extend(prompt, answer)[len(prompt) - 1 :]
        log_probs = tree.log_probs(self._model, sorted({position for path in paths.values() for position in path}))
        results = []
        for right in pairs:
            *greedy, end = (int(log_probs[position].argmax()) for position in paths[right, right])
            has_ended = end == self._tokenizer.eos_token_id or self._tokenizer.decode([end]).startswith("\n")
            sums = {
                label: sum(log_probs[at][token] for at, token in zip(paths[right, label], answer, strict=False))
                for label, answer in answers.items()
            }
            results.append((greedy == answers[right] and has_ended, max(sums, key=sums.__getitem__) == right))
        return results

    def _encode(self, text: str) -> list[int]:
        return self._tokenizer.encode(text, add_special_tokens=False)


def print_scores(name: str, source: str, data: Path, questions: int) -> None:
    scorer = Scorer(source)
    scores = {key: scorer.accuracy(read(data), ways, questions) for key, (read, ways) in DATA_SETS.items()}
    scores["mean"] = tuple(map(fmean, zip(*scores.values(), strict=True)))
    cells = "; ".join(f"{key} {written:.1f} written, {ranked:.1f} ranked" for key, (written, ranked) in scores.items())
    print(f"{name}: {cells}; loss on books {scorer.loss(unseen_passages(data, PASSAGES)):.4f}", flush=True)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("folder", type=Path, help="for the homes, the logs and the exports")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
    parser.add_argument("--tokens", default="50k")
    parser.add_argument("--seeds", type=int, nargs="*", default=[0, 1])
    parser.add_argument("--questions", type=int, default=210, help="of each data set")
    parser.add_argument("--alone", action="store_true", help="train without a friend")
    parser.add_argument("--no-original", action="store_true", help="do not score the original model")
    options, others = parser.parse_known_args(arguments)
    torch.set_num_threads(1)
    data = options.data.resolve()
    folder = options.folder.resolve()
    print(f"a constant answer: {fmean(100 / ways for _, ways in DATA_SETS.values()):.1f}")
    if not options.no_original:
        print_scores("the original", options.model, data, options.questions)
    command = [*recipe_command(options.model, data, folder), f"--set=total_tokens={options.tokens}", *others]
    for seed in options.seeds:
        train(folder / f"seed-{seed}", [*command, f"--set=seed={seed}"], is_alone=options.alone)
        print_scores(f"seed {seed}", str(folder / f"seed-{seed}" / "export-0"), data, options.questions)


if __name__ == "__main__":
    main()

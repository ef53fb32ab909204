"""Two real peers apply GPT-JT's recipe to a pretrained model, and then train the same mixture causally.

    python -m benches.gpt_jt.real_tasks DATA FOLDER

The owner's exports are scored on the test tasks of Natural-Instructions, and on three unseen books of LitBank.
A model answers with the label that it finds likeliest. Exports that FOLDER has already are not trained again.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
from collections import Counter
from pathlib import Path
from statistics import fmean

import torch

from benches.tuning.all_weights import WatchedSwarm
from swarm.data.base.batch import Batch
from swarm.data.base.sample import Sample
from swarm.data.files.task_files import read_task
from swarm.evaluation.dataset import spread
from swarm.inference.generation import text_to_ids
from swarm.inference.opened_model import OpenedModel, open_model

UNSEEN_BOOKS = 3
PROMPT_TOKENS = 480
PASSAGE_CHARS = 1000


def train(folder: Path, command: list[str]) -> None:
    """The owner's export is `export-0` in the folder."""
    if (folder / "export-0").exists():
        return
    folder.mkdir(exist_ok=True)
    limit = ["--max-upload", "20mbit"]
    with WatchedSwarm(folder, threads=1, timeout_s=3 * 3600) as swarm:
        owner = swarm.start("the owner", 0, [*command, *limit])
        swarm.start("the friend", 1, ["swarm.peer", "--initial-peers", owner.last("ready", "maddrs")[0], *limit])
        swarm.until("both have left", lambda: not swarm.running())
        swarm.export(0, "--newest")
        for peer in swarm.peers:
            print(f"peer {peer.number} trained {peer.last('progress', 'tokens'):,} tokens", *peer.warnings, sep="\n")


def answer_loss(model: OpenedModel, sample: Sample, answer: str) -> tuple[float, int]:
    """The summed loss of an answer, and its number of tokens. Each model reads the prompt as it was trained to."""
    prompt = text_to_ids(model.tokenizer, f"{sample.definition}\n\nInput: {sample.prompt}\nOutput:")[-PROMPT_TOKENS:]
    ids = prompt + model.tokenizer.encode(f" {answer}", add_special_tokens=False)
    segments: tuple[tuple[int, int], ...] = ((0, 1), (1 - len(prompt), len(ids) - 1))
    if model.prompt_format.has_bidirectional_prompt:
        segments = ((len(prompt), len(ids)),)
    row = Batch(torch.tensor([ids]), (segments,))
    return model.model.loss(row)[0] * row.num_targets, row.num_targets


def score(model: OpenedModel, tasks: list[list[Sample]], passages: list[str], rows: int) -> dict[str, float]:
    losses = []
    right = []
    for task in tasks:
        labels = sorted({sample.text for sample in task})
        for sample in spread(task, rows):
            by_label = {label: answer_loss(model, sample, label) for label in labels}
            nats, tokens = by_label[sample.text]
            losses.append(nats / tokens)
            right.append(min(labels, key=by_label.__getitem__) == sample.text)
    books = [model.model.loss(Batch(torch.tensor([text_to_ids(model.tokenizer, one)])))[0] for one in passages]
    return {"answer loss": fmean(losses), "% right": 100 * fmean(right), "loss on books": fmean(books)}


def commonest_share(task: list[Sample], rows: int) -> float:
    [(label, _)] = Counter(sample.text for sample in task).most_common(1)
    return fmean(sample.text == label for sample in spread(task, rows))


def passages_of(book: Path, count: int) -> list[str]:
    text = book.read_text(encoding="utf-8")
    return [text[start : start + PASSAGE_CHARS] for start in spread(range(0, len(text), PASSAGE_CHARS), count)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("folder", type=Path, help="for the homes, the logs and the exports")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--tokens", default="200k")
    parser.add_argument("--rows", type=int, default=20, help="of each test task, and of each unseen book")
    options = parser.parse_args()
    data = options.data.resolve()
    folder = options.folder.resolve()
    books = sorted((data / "litbank").glob("[0-9]*.txt"))
    (folder / "books").mkdir(parents=True, exist_ok=True)
    for book in books[UNSEEN_BOOKS:]:
        shutil.copyfile(book, folder / "books" / book.name)

    instructions = data / "tasks" / "natural-instructions"
    command = ["swarm", "start", options.model, str(folder / "books"), "--recipe", "gpt-jt", "--share-text", "--open"]
    command += ["--tasks", f"ni={instructions}", f"cot={data}/tasks/cot/mmlu-cot.json", "p3=none", "--raft", "none"]
    train(folder / "recipe", [*command, f"--set=total_tokens={options.tokens}"])
    [run_file] = (folder / "recipe").glob("peer-0/run-files/*.yaml")
    (folder / "causal.yaml").write_text(re.sub(r"objective: \w+", "objective: causal", run_file.read_text()))
    train(folder / "causal", ["swarm.peer", "--new-swarm", "--run", str(folder / "causal.yaml")])

    names = (instructions / "splits" / "default" / "test_tasks.txt").read_text().split()
    tasks = [list(read_task(instructions / "tasks" / f"{name}.json")) for name in names]
    passages = [one for book in books[:UNSEEN_BOOKS] for one in passages_of(book, options.rows)]
    print(f"the commonest answer: {fmean(commonest_share(task, options.rows) for task in tasks):.1%} right")
    for path in (Path(options.model), folder / "recipe" / "export-0", folder / "causal" / "export-0"):
        with open_model(path, say=lambda text: None) as model:
            print(path, json.dumps(score(model, tasks, passages, options.rows)), flush=True)


if __name__ == "__main__":
    main()

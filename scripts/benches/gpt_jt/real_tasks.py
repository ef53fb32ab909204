"""Two real peers apply the long form of the recipe to a pretrained model, and then train the same mixture causally.

    python -m benches.gpt_jt.real_tasks DATA FOLDER

The owner's exports are scored on the test tasks of Natural-Instructions, and on three unseen books of LitBank.
A model answers with the label that it finds likeliest. Exports that FOLDER has already are not trained again.
"""

from __future__ import annotations

import argparse
import json
import re
from collections import Counter
from pathlib import Path
from statistics import fmean

import torch

from benches.gpt_jt.few_shot import recipe_command, train, unseen_passages
from swarm.data.base.batch import Batch
from swarm.data.base.sample import Sample
from swarm.data.files.task_files import read_task
from swarm.evaluation.dataset import spread
from swarm.inference.generation import text_to_ids
from swarm.inference.opened_model import OpenedModel, open_model

PROMPT_TOKENS = 480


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
    instructions = data / "tasks" / "natural-instructions"
    command = [*recipe_command(options.model, data, folder), "--recipe-form=long"]
    train(folder / "recipe", [*command, f"--set=total_tokens={options.tokens}"])
    [run_file] = (folder / "recipe").glob("peer-0/run-files/*.yaml")
    (folder / "causal.yaml").write_text(re.sub(r"objective: \w+", "objective: causal", run_file.read_text()))
    train(folder / "causal", ["swarm.peer", "--new-swarm", "--run", str(folder / "causal.yaml")])

    names = (instructions / "splits" / "default" / "test_tasks.txt").read_text().split()
    tasks = [list(read_task(instructions / "tasks" / f"{name}.json")) for name in names]
    passages = unseen_passages(data, options.rows)
    print(f"the commonest answer: {fmean(commonest_share(task, options.rows) for task in tasks):.1%} right")
    for path in (Path(options.model), folder / "recipe" / "export-0", folder / "causal" / "export-0"):
        with open_model(path, say=lambda text: None) as model:
            print(path, json.dumps(score(model, tasks, passages, options.rows)), flush=True)


if __name__ == "__main__":
    main()

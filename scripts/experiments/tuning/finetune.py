"""A chat fine-tune as people start it, by three peers and by one process: how many held-out answers are right?

The swarm starts from one line with a model folder. The second peer has no copy of the model and gets it from the first;
the third holds half of it. The one process is PEFT with a plain loop, and has the learning rates, the size of a step
and the tokens of the swarm. Both adapters are then asked through PEFT, on the original model.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from benches import options as common
from benches import table as tables
from benches.commands import outcome, output_of, say
from benches.public_tasks import score_tokens
from benches.tuning.first_tune import LIMIT_S, MODEL, Chat, Example, example_of, load, take_step
from huggingface_hub import snapshot_download
from transformers import AutoTokenizer

from swarm.averaging.state.outer_step import learning_rate
from swarm.config import RunConfig, load_run
from swarm.peer.local_swarm import LocalSwarm

COLUMNS = ("before", "swarm", "one process")
PEOPLE = "Ada Ben Clara Dan Eve Finn Grace Hal Ida Jon Kate Leo Mia Nick Olga Paul".split()
ARTICLES = (
    "pens cups hats lamps chairs books shoes clocks knives plates towels ropes nails maps drums coats bags keys bells "
    "rings boxes cards forks flags"
).split()
NUMBERS = "two three four five six seven eight nine".split()
WORDINGS = ("{0} wants {1} {2}.", "Send {1} {2} to {0}.", "{0} has ordered {1} {2}.")
SHELVES = "ABCDEF"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--model", default=MODEL, help=f"folder or hub id, with a chat template ({MODEL})")
    parser.add_argument("--chats", type=int, default=400, help="to train on (400)")
    parser.add_argument("--questions", type=int, default=100, help="held out (100)")
    parser.add_argument("--seeds", type=int, default=3, help="each has other chats (3)")


def measure(options: argparse.Namespace) -> list[dict[str, Any]]:
    import peft  # of the extra `bench`

    source = (
        str(Path(options.model).absolute())
        if Path(options.model).is_dir()
        else snapshot_download(options.model, allow_patterns=["*.json", "*.jinja", "merges.txt", "model*.safetensors"])
    )
    tokenizer, found = AutoTokenizer.from_pretrained(source), []
    for seed in range(1 if options.quick else options.seeds):
        chats = make_chats(options.chats + options.questions, seed)
        examples = [example_of(tokenizer, chat, end=None) for chat in chats]
        train, questions = examples[: options.chats], examples[options.chats :]
        with common.workspace() as folder:
            run, row = train_swarm(folder, source, chats[: options.chats])
            row["swarm"] = count_right(peft.PeftModel.from_pretrained(load(source), f"{folder}/out"), questions)
        say(f"seed {seed}: {row}")
        torch.manual_seed(seed)
        assert run.model.lora is not None
        settings = peft.LoraConfig(r=run.model.lora.rank, lora_alpha=run.model.lora.alpha, target_modules="all-linear")
        model = peft.get_peft_model(load(source), settings)
        row["before"] = count_right(model, questions)
        train_alone(model, train, run, tokens=row["tokens"], rng=random.Random(seed))
        found.append({**row, "seed": seed, "one process": count_right(model, questions)})
        say(table(found).splitlines()[-1])
    return found


def make_chats(count: int, seed: int) -> list[Chat]:
    """Distinct orders of a shop. An answer copies from the order, and adds a shelf that only training can teach."""
    rng = random.Random(seed)
    shelf = {article: rng.choice(SHELVES) for article in ARTICLES}
    return [
        [
            {"role": "system", "content": "Shop"},
            {"role": "user", "content": rng.choice(WORDINGS).format(person, number, article)},
            {"role": "assistant", "content": f"{person}: {NUMBERS.index(number) + 2} {article} {shelf[article]}"},
        ]
        for person, number, article in rng.sample(list(itertools.product(PEOPLE, NUMBERS, ARTICLES)), count)
    ]


def train_swarm(folder: Path, model: str, chats: Sequence[Chat]) -> tuple[RunConfig, dict[str, Any]]:
    """Leaves the adapters in `folder`/out."""
    (folder / "chats.jsonl").write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    flags, began = ["--data", "chats.jsonl", "--no-validation"], time.monotonic()
    with LocalSwarm(folder, folder=folder) as swarm:
        first = swarm.start_peer("--new-swarm", "--model", model, "--chat", "--lora", *flags)
        swarm.wait_for(lambda: "ready" in first.newest, timeout_s=LIMIT_S, what="the first peer")
        run, join = load_run(first.home / "run-files/chats.yaml"), ["--initial-peers", *first.last("ready", "maddrs")]
        swarm.start_peer(*join, *flags)
        swarm.start_peer(*join, *flags, "--fragments", f"0:{run.fragments // 2}")
        swarm.wait_for(lambda: not swarm.running(), timeout_s=LIMIT_S, what="the end of the run")
        swarm.finish()
        result = outcome(swarm.peers, seconds=time.monotonic() - began)
    export = [sys.executable, "-m", "swarm.export", "out", "--adapter", "--home", str(first.home)]
    output_of(export, folder, timeout_s=LIMIT_S)
    return run, result


def train_alone(model: Any, examples: Sequence[Example], run: RunConfig, *, tokens: int, rng: random.Random) -> None:
    train, trained = run.train, [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, betas=train.betas, weight_decay=train.weight_decay)
    length = sum(len(prompt + answer) for prompt, answer in examples) / len(examples)
    at_once, left = train.batch_sequences * int(train.sequence_length / length), list[Example]()
    for done in range(0, tokens, train.batch_sequences * train.sequence_length):
        if len(left) < at_once:
            left += rng.sample(examples, len(examples))
        take_step(model, optimizer, left[:at_once], rate=learning_rate(run, done), clip_norm=train.clip_norm)
        del left[:at_once]


def count_right(adapted: Any, questions: Sequence[Example]) -> int:
    return round(score_tokens(adapted.get_base_model(), questions).right / 100 * len(questions))


def table(result: Sequence[Mapping[str, Any]]) -> str:
    keys = ["seed", "tokens", *COLUMNS]
    return tables.markdown(keys, [[f"{row[key]:,}" for key in keys] for row in result])

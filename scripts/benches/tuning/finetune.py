"""A chat fine-tune as people start it, by three peers and by one process: how many held-out answers are right?

The swarm starts from one line with a model folder. The second peer has no copy of the model and gets it from the first;
the third holds half of it. The one process is PEFT with a plain loop, and has the learning rates, the size of a step
and the tokens of the swarm. Both adapters are then asked through PEFT, on the original model.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches import table as tables
from benches.made_up_chats import Chat, make_chats
from benches.tuning.recipe import outcome, output_of, say
from swarm.averaging.state.outer_step import learning_rate
from swarm.config import RunConfig, load_run
from swarm.model.compute.segment_attention import IGNORED
from swarm.testing.local_swarm import LocalSwarm

NAME = "finetune"
HELP = "right answers after a chat fine-tune with adapters, by three peers and by PEFT in one process"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LIMIT_S = 3600.0
COLUMNS = ("before", "swarm", "one process")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--model", default=MODEL, help=f"folder or hub id, with a chat template ({MODEL})")
    parser.add_argument("--chats", type=int, default=400, help="to train on (400)")
    parser.add_argument("--questions", type=int, default=100, help="held out (100)")
    parser.add_argument("--seeds", type=int, default=3, help="each has other chats (3)")


def measure(options: argparse.Namespace) -> list[dict[str, Any]]:
    import peft  # of the extra `bench`

    source = str(Path(options.model).absolute()) if Path(options.model).is_dir() else snapshot_download(
        options.model, allow_patterns=["*.json", "*.jinja", "merges.txt", "model*.safetensors"]
    )
    tokenizer, found = AutoTokenizer.from_pretrained(source), []

    def original() -> Any:
        return AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)

    for seed in range(1 if options.quick else options.seeds):
        chats = make_chats(options.chats + options.questions, seed)
        train, questions = chats[:options.chats], chats[options.chats:]
        with tempfile.TemporaryDirectory(prefix="swarm-") as name:
            run, row = train_swarm(Path(name), source, train)
            row["swarm"] = count_right(peft.PeftModel.from_pretrained(original(), f"{name}/out"), tokenizer, questions)
        say(f"seed {seed}: {row}")
        torch.manual_seed(seed)
        assert run.model.lora is not None
        settings = peft.LoraConfig(r=run.model.lora.rank, lora_alpha=run.model.lora.alpha, target_modules="all-linear")
        model = peft.get_peft_model(original(), settings)
        row["before"] = count_right(model, tokenizer, questions)
        train_alone(model, tokenizer, train, run, tokens=row["tokens"], rng=random.Random(seed))
        found.append({**row, "seed": seed, "one process": count_right(model, tokenizer, questions)})
        say(table(found).splitlines()[-1])
    return found


def train_swarm(folder: Path, model: str, chats: Sequence[Chat]) -> tuple[RunConfig, dict[str, Any]]:
    """Leaves the adapters in `folder`/out."""
    (folder / "chats.jsonl").write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    common, began = ["--data", "chats.jsonl", "--no-validation"], time.monotonic()
    with LocalSwarm(folder, folder=folder) as swarm:
        first = swarm.start_peer("--new-swarm", "--model", model, "--chat", "--lora", *common)
        swarm.wait_for(lambda: "ready" in first.newest, timeout_s=LIMIT_S, what="the first peer")
        run, join = load_run(first.home / "run-files/chats.yaml"), ["--initial-peers", *first.last("ready", "maddrs")]
        swarm.start_peer(*join, *common)
        swarm.start_peer(*join, *common, "--fragments", f"0:{run.fragments // 2}")
        swarm.wait_for(lambda: not swarm.running(), timeout_s=LIMIT_S, what="the end of the run")
        swarm.finish()
        result = outcome(swarm.peers, seconds=time.monotonic() - began)
    export = [sys.executable, "-m", "swarm.export", "out", "--adapter", "--home", str(first.home)]
    output_of(export, folder, timeout_s=LIMIT_S)
    return run, result


def train_alone(
    model: Any, tokenizer: Any, chats: Sequence[Chat], run: RunConfig, *, tokens: int, rng: random.Random
) -> None:
    train, trained = run.train, [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, betas=train.betas, weight_decay=train.weight_decay)
    length = sum(len(tokenizer.apply_chat_template(chat)["input_ids"]) for chat in chats) / len(chats)
    at_once, left = train.batch_sequences * int(train.sequence_length / length), list[Chat]()
    for done in range(0, tokens, train.batch_sequences * train.sequence_length):
        if len(left) < at_once:
            left += rng.sample(chats, len(chats))
        (ids, labels), left = encode(tokenizer, left[:at_once]), left[at_once:]
        optimizer.param_groups[0]["lr"] = learning_rate(run, done)
        model(input_ids=ids, labels=labels).loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, train.clip_norm)
        optimizer.step()
        optimizer.zero_grad()


def encode(tokenizer: Any, chats: Sequence[Chat]) -> tuple[torch.Tensor, torch.Tensor]:
    """Token ids, padded at the end, and the labels of the answers."""
    rows = [tokenizer.apply_chat_template(chat)["input_ids"] for chat in chats]
    labels = torch.nn.utils.rnn.pad_sequence([*map(torch.tensor, rows)], batch_first=True, padding_value=IGNORED)
    ids = labels.clamp(min=0)
    for row, chat in zip(labels, chats, strict=True):
        row[:len(tokenizer.apply_chat_template(chat[:-1], add_generation_prompt=True)["input_ids"])] = IGNORED
    return ids, labels


@torch.no_grad()
def count_right(model: Any, tokenizer: Any, chats: Sequence[Chat]) -> int:
    """Answers that greedy generation gives token for token."""
    ids, labels = encode(tokenizer, chats)
    likeliest = torch.cat([model(input_ids=rows).logits[:, :-1].argmax(-1) for rows in ids.split(10)])
    return int(((likeliest == labels[:, 1:]) | (labels[:, 1:] == IGNORED)).all(dim=1).sum())


def table(result: Sequence[Mapping[str, Any]]) -> str:
    keys = ["seed", "tokens", *COLUMNS]
    return tables.markdown(keys, [[f"{row[key]:,}" for key in keys] for row in result])

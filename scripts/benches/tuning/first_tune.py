"""README's fine-tune with real peers, beside a plain PEFT loop: the quality of the exported model, and processor time.

The starter runs README's command. Its friends have no text, and paste the line that `swarm invite` prints. By default
they train on 300 pairs of nl2bash as chats, and the model is scored on 100 other pairs and on unrelated prose. With
--task they train on a task of `bench.py speed-up`, which checks that benchmark's simulation.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import resource
import shlex
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches import options as common
from benches import table as tables
from benches.commands import outcome, output_of, say
from benches.public_tasks import TASKS, Pair, bash_pairs, grimm_text, score_tokens, task_folder
from swarm.model.compute.segment_attention import IGNORED
from swarm.peer.local_swarm import LocalSwarm

NAME = "first-tune"
HELP = "README's fine-tune on public data with real peers, beside PEFT: held-out loss and processor time"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LIMIT_S = 3600.0
TRAIN_PAIRS, TEST_PAIRS, PROSE_ROWS, PROSE_ROW_TOKENS = 300, 100, 4, 256
PEFT_EPOCHS, PEFT_CHATS_PER_STEP, PEFT_WARMUP_STEPS = 3, 3, 9

Chat = list[dict[str, str]]
Example = tuple[list[int], list[int]]
"""token ids of a prompt and its answer"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("--model", default=MODEL, help=f"folder or hub id ({MODEL})")
    parser.add_argument("--peers", nargs="*", type=int, default=[1, 3], metavar="N", help="sizes of swarms (1 3)")
    parser.add_argument(
        "--peft", nargs="*", type=float, default=[1e-4, 2e-4, 5e-4], metavar="RATE", help="its learning rates"
    )
    parser.add_argument("--task", choices=list(TASKS), help="train on this task instead, and without PEFT")


def measure(options: argparse.Namespace) -> list[dict[str, Any]]:
    torch.set_num_threads(1)
    tokenizer, rows = AutoTokenizer.from_pretrained(options.model), list[dict[str, Any]]()
    if options.task:
        task = TASKS[options.task](task_folder(options.data, options.task))
        write, rates = task.write, []

        def score(model: Any) -> dict[str, float]:
            return task.score(model, tokenizer)._asdict()
    else:
        chats = ChatTask(options.data, tokenizer, size=12 if options.quick else TRAIN_PAIRS)
        write, score, rates = chats.write, chats.score, options.peft

    def add(name: str, model: Any, **figures: Any) -> None:
        rows.append({"name": name, **score(model), **figures})
        say(str(rows[-1]))

    add("original model", load(options.model))
    for rate in rates:
        began = time.process_time()
        model = train_peft(load(options.model), chats.train, rate)
        add(f"PEFT, rate {rate:g}", model.merge_and_unload(), cpu_s=round(time.process_time() - began))
    for peers in options.peers:
        with common.workspace() as folder:
            figures = train_swarm(folder, options.model, write, peers=peers)
            add(f"swarm of {peers}", load(str(folder / "out")), **figures)
    return rows


def load(model: str) -> Any:
    return AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)


class ChatTask:
    def __init__(self, data: Path, tokenizer: Any, *, size: int) -> None:
        pairs = bash_pairs(task_folder(data, "nl2bash"))
        self._chats, test = [chat_of(pair) for pair in pairs[:size]], pairs[TRAIN_PAIRS:][: min(size, TEST_PAIRS)]
        self.train = [example_of(tokenizer, chat) for chat in self._chats]
        self._test = [example_of(tokenizer, chat_of(pair)) for pair in test]
        prose = tokenizer(" ".join(grimm_text(task_folder(data, "grimm"))[50_000:60_000].split())).input_ids
        self._prose: list[Example] = [
            ([], prose[row * PROSE_ROW_TOKENS : (row + 1) * PROSE_ROW_TOKENS]) for row in range(PROSE_ROWS)
        ]

    def write(self, file: Path) -> None:
        file.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in self._chats))

    def score(self, model: Any) -> dict[str, float]:
        return {**score_tokens(model, self._test)._asdict(), "prose": score_tokens(model, self._prose).loss}


def example_of(tokenizer: Any, chat: Chat, *, end: int | None = -1) -> Example:
    """`end`: of the chat's tokens; by default without the line break that follows the stop token."""
    prompt = tokenizer.apply_chat_template(chat[:-1], add_generation_prompt=True)["input_ids"]
    return prompt, tokenizer.apply_chat_template(chat)["input_ids"][len(prompt) : end]


def chat_of(pair: Pair) -> Chat:
    return [{"role": "user", "content": pair[0]}, {"role": "assistant", "content": pair[1]}]


def train_swarm(folder: Path, model: str, write: Callable[[Path], None], *, peers: int) -> dict[str, Any]:
    """Leaves the model in `folder`/out. The processor time is that of all peers, from their start to their exit."""

    def command(name: str, *arguments: str) -> str:
        line = [sys.executable, "-m", "swarm", name, *arguments, "--home", str(starter.home)]
        return output_of(line, folder, timeout_s=LIMIT_S)

    write(folder / "chats.jsonl")
    source = str(Path(model).absolute()) if Path(model).is_dir() else model
    began, cpu_before = time.monotonic(), children_cpu_s()
    with LocalSwarm(folder, folder=folder) as swarm:
        starter = swarm.start_peer(
            "--new-swarm", "--model", source, "--data", "chats.jsonl", "--lora", "--private", "--share-text"
        )
        swarm.wait_for(lambda: "ready" in starter.newest, timeout_s=LIMIT_S, what="the starter")
        if peers > 1:  # one line for all, so that they join at the same time
            invitation = re.search("--initial-peers.*", command("invite", "--uses", str(peers - 1)))
            assert invitation is not None
            for _ in range(peers - 1):
                swarm.start_peer(*shlex.split(invitation[0]))
        swarm.wait_for(lambda: not swarm.running(), timeout_s=LIMIT_S, what="the end of the run")
        swarm.finish()
        figures = outcome(swarm.peers, seconds=time.monotonic() - began)
    figures["cpu_s"] = round(children_cpu_s() - cpu_before)
    say(command("export", "out"))
    return figures


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def train_peft(model: Any, examples: Sequence[Example], rate: float) -> Any:
    """With PEFT's and TRL's usual settings: fused AdamW without weight decay, and a linear schedule."""
    import peft  # of the extra `bench`

    torch.manual_seed(0)
    model = peft.get_peft_model(model, peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")).train()
    trained, rng = [parameter for parameter in model.parameters() if parameter.requires_grad], random.Random(0)
    optimizer = torch.optim.AdamW(trained, fused=True, weight_decay=0)
    order = [example for _ in range(PEFT_EPOCHS) for example in rng.sample(examples, len(examples))]
    steps = len(order) // PEFT_CHATS_PER_STEP
    for step in range(steps):
        batch = order[step * PEFT_CHATS_PER_STEP : (step + 1) * PEFT_CHATS_PER_STEP]
        step_rate = rate * min((step + 1) / PEFT_WARMUP_STEPS, 1 - step / steps)
        take_step(model, optimizer, batch, rate=step_rate, clip_norm=1.0)
    return model


def take_step(model: Any, optimizer: Any, batch: Sequence[Example], *, rate: float, clip_norm: float) -> None:
    ids = pad_sequence([torch.tensor(prompt + answer) for prompt, answer in batch], batch_first=True)
    rows = [torch.tensor([IGNORED] * len(prompt) + answer) for prompt, answer in batch]
    optimizer.param_groups[0]["lr"] = rate
    model(input_ids=ids, labels=pad_sequence(rows, batch_first=True, padding_value=IGNORED)).loss.backward()
    torch.nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], clip_norm)
    optimizer.step()
    optimizer.zero_grad()


def table(result: Sequence[Mapping[str, Any]]) -> str:
    columns = {"right": ".1f", "loss": ".3f", "prose": ".3f", "cpu_s": ","}
    rows = [
        [row["name"], *(f"{row[key]:{how}}" if key in row else "" for key, how in columns.items())] for row in result
    ]
    return tables.markdown(["", "% right", "loss of answers", "loss of prose", "CPU seconds"], rows)

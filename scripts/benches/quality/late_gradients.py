"""`late-gradients`: what a fine-tune loses if stages compute with weights that are some steps old.

One process trains with the default rates of `swarm start`. Each stage takes its gradient at weights of a given age, and
clips it by itself. A fractional age interpolates between two versions. The vocabulary is cut to the tokens of the task,
since the LM head would take most of the time.
"""

import argparse
import random
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import peft
import torch
from torch.nn import functional
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches import table as tables
from benches.public_tasks import TASKS, Example, Score, examples_of, score_tokens, task_folder
from swarm.averaging.methods.fine_tune import PEER_BETAS, choose_rate
from swarm.config import LoraConfig
from swarm.config.texts import DEFAULT_EPOCHS
from swarm.launch.settings import FULL_WARMUP_STEPS, LONGEST_WARMUP_SHARE, USUAL_SEQUENCE, WARMUP_SHARE
from swarm.model.fragments import block_of_each

NAME = "late-gradients"
HELP = "the score of a fine-tune whose stages compute with old weights"
MODEL = "EleutherAI/pythia-14m"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("--task", default="banking77", choices=list(TASKS))
    parser.add_argument("--model", default=MODEL, help=f"folder or hub id ({MODEL})")
    parser.add_argument("--ages", nargs="+", default=["0:0:0:0", "1:0.7:0.4:0"], help="in steps, for each stage")
    parser.add_argument("--full", action="store_true", help="train all weights instead of adapters")
    parser.add_argument("--rows", type=int, default=1000, help="train on only this many rows")
    parser.add_argument("--as-text", action="store_true", help="train on the examples as one plain text")
    parser.add_argument("--row-tokens", type=int, default=USUAL_SEQUENCE, help="of plain text")
    parser.add_argument("--step-tokens", type=int, default=USUAL_SEQUENCE)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])


def steps_of(examples: Sequence[Example], options: argparse.Namespace, seed: int) -> list[list[Example]]:
    """Examples are packed whole. Plain text is cut into rows."""
    order = random.Random(seed)
    examples = [one for _ in range(int(DEFAULT_EPOCHS)) for one in order.sample(examples, len(examples))]
    if options.as_text or not examples[0][0]:
        text = [token for prompt, answer in examples for token in prompt + answer]
        examples = [([], text[at : at + options.row_tokens]) for at in range(0, len(text) - 1, options.row_tokens)]
    steps: list[list[Example]] = []
    tokens = 0
    for prompt, answer in examples:
        if tokens >= len(steps) * options.step_tokens:
            steps.append([])
        steps[-1].append((prompt, answer))
        tokens += len(prompt) + len(answer)
    return steps


def mean_loss(model: Any, examples: Sequence[Example]) -> torch.Tensor:
    """The examples share one row, in which transformers separates them by their positions."""
    ids = torch.tensor([token for prompt, answer in examples for token in prompt + answer])
    positions = torch.cat([torch.arange(len(prompt) + len(answer)) for prompt, answer in examples])
    is_answer = torch.tensor([flag for one in examples for flag in [False] * len(one[0]) + [True] * len(one[1])])
    targets = (is_answer & (positions > 0)).nonzero()[:, 0]
    logits = model(ids[None], position_ids=positions[None], logits_to_keep=targets - 1, use_cache=False).logits
    return functional.cross_entropy(logits[0], ids[targets])


def load_model(name: str, vocabulary: list[int], *, is_full: bool) -> Any:
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    for table in {model.get_input_embeddings().weight, model.get_output_embeddings().weight}:
        table.data = table.data[vocabulary]
    if is_full:
        return model
    adapters = peft.LoraConfig(r=LoraConfig.rank, lora_alpha=LoraConfig.alpha, target_modules="all-linear")
    return peft.get_peft_model(model, adapters).get_base_model()


def train(model: Any, steps: Sequence[Sequence[Example]], ages: Sequence[float], *, is_full: bool) -> None:
    layers, layer_of = model.config.num_hidden_layers, block_of_each(model)
    stages: list[list[torch.Tensor]] = [[] for _ in ages]
    for name, weight in model.named_parameters():
        if weight.requires_grad:
            stages[layer_of[name] * len(ages) // layers].append(weight)
    weights = [(weight, age) for stage, age in zip(stages, ages, strict=True) for weight in stage]
    versions = {weight: deque([weight.data.clone()] * (int(age) + 2), int(age) + 2) for weight, age in weights}
    peak = choose_rate(layers=layers, width=model.config.hidden_size, lora=not is_full)
    warmup = max(WARMUP_SHARE * len(steps), is_full * min(FULL_WARMUP_STEPS, LONGEST_WARMUP_SHARE * len(steps)))
    optimizer = torch.optim.AdamW(list(versions), betas=PEER_BETAS, weight_decay=0.0, fused=True)
    for number, examples in enumerate(steps):
        for weight, age in weights:
            weight.data.copy_(versions[weight][1].lerp(versions[weight][0], age % 1))
        optimizer.zero_grad()
        mean_loss(model, examples).backward()
        for stage in stages:
            torch.nn.utils.clip_grad_norm_(stage, len(stages) ** -0.5)
        for weight, older in versions.items():
            weight.data.copy_(older[-1])
        share = min((number + 1) / warmup, (len(steps) - number) / (len(steps) - warmup), 1.0)
        optimizer.param_groups[0]["lr"] = share * peak
        optimizer.step()
        for weight, older in versions.items():
            older.append(weight.data.clone())


def measure(options: argparse.Namespace) -> dict[str, Any]:
    task = TASKS[options.task](task_folder(options.data, options.task))
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    pairs = (task.train[:20], task.test[:20]) if options.quick else (task.train[: options.rows], task.test)
    parts = [examples_of(one, tokenizer) for one in pairs]
    vocabulary = sorted({token for part in parts for prompt, answer in part for token in prompt + answer})
    index = {token: number for number, token in enumerate(vocabulary)}
    rows, test = ([([index[t] for t in prompt], [index[t] for t in answer]) for prompt, answer in one] for one in parts)
    scores: dict[str, list[Score]] = {ages: [] for ages in options.ages}
    for seed in options.seeds:
        steps = steps_of(rows, options, seed)
        for ages, found in scores.items():
            torch.manual_seed(seed)
            model = load_model(options.model, vocabulary, is_full=options.full)
            train(model, steps, [float(age) for age in ages.split(":")], is_full=options.full)
            found.append(score_tokens(model, test))
            print(f"  {len(steps)} steps, ages {ages}, seed {seed}: {found[-1]}", flush=True)
    return {ages: [score._asdict() for score in found] for ages, found in scores.items()}


def table(result: Mapping[str, Any]) -> str:
    rows = [
        [ages, f"{fmean(one['right'] for one in scores):.1f}", f"{fmean(one['loss'] for one in scores):.3f}"]
        for ages, scores in result.items()
    ]
    return tables.markdown(["ages", "mean % right", "mean loss"], rows)

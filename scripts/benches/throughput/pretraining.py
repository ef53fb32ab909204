"""One real peer with default options beside a plain loop with its step, from random weights and with one thread each.

    python -m benches.throughput.pretraining TEXT MODEL [--plain PRECISION:ATTENTION:eager|compiled ...]
    python -m benches.throughput.pretraining TEXT MODEL --against COMMIT
    python -m benches.throughput.pretraining TEXT MODEL --loss-on TEST [--tokens N]

The first command compares tokens per CPU-second in a run that is planned for 20 tokens per parameter. Compilation is
not timed. The speed of a core drifts by more than the difference, so both train at the same time; use `taskset` to
give them the same core. The second adds an older commit's peer, and the third compares the test loss after a short run.
"""

import argparse
import contextlib
import json
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import torch
from transformers import AutoModelForCausalLM, GPT2Config, LlamaConfig

from benches import options as common
from benches.commands import ROOT, unpacked
from benches.labpeer import DidNotFinish
from benches.worth.corpus import Corpus, Loop, split_parameters, write_tokenizer
from swarm.config import TrainConfig
from swarm.home.saved_run import saved_runs
from swarm.train.optim.muon import Muon
from swarm.train.trainer import lower_thread_priority

SHAPE: dict[str, Any] = {
    "hidden_size": 384,
    "num_hidden_layers": 6,
    "num_attention_heads": 6,
    "max_position_embeddings": 512,
    "vocab_size": 8192,
    "bos_token_id": 0,
    "eos_token_id": 0,
    "use_cache": False,
    "tie_word_embeddings": False,
}
NARROW = {"hidden_size": 256, "num_hidden_layers": 8, "num_attention_heads": 4, "max_position_embeddings": 256}
CONFIGS = {
    "llama": LlamaConfig(**SHAPE, intermediate_size=1024),
    "narrow-llama": LlamaConfig(**SHAPE | NARROW, intermediate_size=704),
    "gpt2": GPT2Config(**SHAPE, attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0),
}
WARM_STEPS = 3
"""A peer compiles in its second step"""
TIMED_STEPS = 6
PLAIN_TOKENS = 1024
TEST_ROWS = 64
SWARM = (sys.executable, "-m", "swarm")
LOCAL = ("--listen=/ip4/127.0.0.1/tcp/0", "--mdns=off", "--relay=off", "--page=off", "--ui=json", "--threads=1")


class PlainLoop:
    """With random tokens, fused AdamW and swarm's Muon."""

    def __init__(self, config: Any, setting: str) -> None:
        self._precision, attention, mode = setting.split(":")
        self._model = AutoModelForCausalLM.from_config(config, attn_implementation=attention).train()
        self._matrices, others = split_parameters(self._model)
        self._muon = Muon(self._matrices, TrainConfig(), bits=32)
        self._adamw = torch.optim.AdamW(others, fused=True)
        self._forward = torch.compile(self._model) if mode == "compiled" else self._model
        self._at_once = PLAIN_TOKENS // config.max_position_embeddings
        self.step(2 * self._at_once)

    def step(self, rows: int) -> int:
        config = self._model.config
        batch = torch.randint(config.vocab_size, (rows // self._at_once, self._at_once, config.max_position_embeddings))
        for microbatch in batch:
            with torch.autocast("cpu", enabled=self._precision == "bf16"):
                loss = self._forward(microbatch, labels=microbatch).loss
            loss.backward()
        torch.nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
        self._muon.step([one.grad for one in self._matrices], 1e-3)
        self._adamw.step()
        self._model.zero_grad()
        return batch.numel()

    def speed(self, rows: int) -> float:
        began = time.process_time()
        tokens = sum(self.step(rows) for _ in range(TIMED_STEPS))
        return tokens / (time.process_time() - began)


def start_command(folder: Path, text: Path, tokens: int, home: str = "home") -> list[str]:
    options = ["--from-scratch", f"--home={folder / home}", f"--set=total_tokens={tokens}"]
    return [*SWARM, "start", str(folder / "model"), str(text), *options, *LOCAL]


def steps_of(peer: psutil.Popen) -> Iterator[tuple[int, float]]:
    """Its tokens and CPU seconds after each step. Raises DidNotFinish."""
    tokens = 0
    for event in map(json.loads, peer.stdout):
        if event.get("name") == "compile":
            print(f"{event['text']} ({event['seconds']} s)", flush=True)
        if event["event"] == "progress" and event["tokens"] > tokens:
            tokens = event["tokens"]
            yield tokens, sum(peer.cpu_times()[:2])
    raise DidNotFinish("the peer has ended")


def peer_speed(peer: psutil.Popen, is_warm: threading.Event, all_warm: Collection[threading.Event]) -> float:
    """A peer trains on until all are warm. If it were suspended, its validation and rounds would become due at once."""
    steps = steps_of(peer)
    try:
        *_, start = (next(steps) for _ in range(WARM_STEPS))
    finally:
        is_warm.set()
    while not all(event.is_set() for event in all_warm):
        start = next(steps)
    *_, end = (next(steps) for _ in range(TIMED_STEPS))
    return (end[0] - start[0]) / (end[1] - start[1])


@contextlib.contextmanager
def started(command: list[str], root: Path) -> Iterator[psutil.Popen]:
    with psutil.Popen(command, cwd=root, stdout=subprocess.PIPE, text=True) as peer:
        try:
            yield peer
        finally:
            for one in [*peer.children(recursive=True), peer]:
                one.kill()


def compare_speed(folder: Path, text: Path, config: Any, setting: str, against: str | None) -> None:
    loop = PlainLoop(config, setting)
    tokens = 20 * AutoModelForCausalLM.from_config(config).num_parameters()
    roots = {"home": ROOT}
    if against:
        (folder / "commit").mkdir()
        roots[against] = unpacked(against, folder / "commit")
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        commands = {name: start_command(folder, text.absolute(), tokens, name) for name in roots}
        peers = {name: stack.enter_context(started(commands[name], root)) for name, root in roots.items()}
        is_warm = {name: threading.Event() for name in peers}
        timings = {name: pool.submit(peer_speed, peer, is_warm[name], is_warm.values()) for name, peer in peers.items()}
        for event in is_warm.values():
            event.wait()
        (run,) = saved_runs(folder / "home")
        lower_thread_priority()  # as a peer does, so that each gets the same share of the core
        speeds = {setting: loop.speed(run.train.batch_sequences)}
        speeds |= {name: timing.result() for name, timing in timings.items()}
    ours = speeds.pop("home")
    print(f"{run.train.step_tokens:,} tokens a step: a peer trains {ours:.0f} tokens/s")
    for name, theirs in speeds.items():
        print(f"{name}: {theirs:.0f} tokens/s; the peer is {ours / theirs:.2f} times as fast")


def compare_loss(folder: Path, text: Path, test: Path, tokens: int) -> None:
    length = SHAPE["max_position_embeddings"]
    corpus = Corpus(text, test, folder / "model", is_pretrained=False, row_tokens=length, test_rows=TEST_ROWS)
    start = start_command(folder, corpus.write_dataset(folder), tokens)
    subprocess.check_output([*start, f"--set=sequence_length={length}"])  # so short a run would get shorter rows
    subprocess.check_output([*SWARM, "export", str(folder / "export"), f"--home={folder / 'home'}"])
    ours = corpus.loss_of(AutoModelForCausalLM.from_pretrained(folder / "export").float())
    (run,) = saved_runs(folder / "home")
    print(f"{run.train.step_tokens:,} tokens a step: the peer's export has a loss of {ours:.3f}", flush=True)
    theirs = corpus.train_alone(Loop(tokens, run.train.learning_rate, run.train.step_tokens), out=folder / "alone")
    print(f"the loop has {theirs:.3f}; the peer differs by {ours / theirs - 1:+.1%}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path)
    parser.add_argument("family", choices=CONFIGS)
    parser.add_argument("--plain", nargs="+", default=["fp32:sdpa:compiled"])
    parser.add_argument("--against", metavar="COMMIT")
    parser.add_argument("--loss-on", type=Path, metavar="TEST")
    parser.add_argument("--tokens", type=int, default=61_440)
    options = parser.parse_args()
    torch.set_num_threads(1)
    config = CONFIGS[options.family]
    for setting in options.plain:
        with common.workspace() as folder:
            write_tokenizer(folder / "model", options.text, config.vocab_size)
            config.save_pretrained(folder / "model")
            if options.loss_on:
                return compare_loss(folder, options.text, options.loss_on, options.tokens)
            compare_speed(folder, options.text, config, setting, options.against)


if __name__ == "__main__":
    main()

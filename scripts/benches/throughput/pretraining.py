"""Tokens per CPU-second from random weights: one real peer with default options, beside a plain loop with its step.

    python -m benches.throughput.pretraining TEXT llama|gpt2 [--plain PRECISION:ATTENTION:eager|compiled ...]

The run is planned for 20 tokens per parameter. Both sides have one thread, and their compilation is not timed.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import torch
from transformers import AutoModelForCausalLM, GPT2Config, LlamaConfig

from benches import options as common
from benches.labpeer import DidNotFinish
from benches.worth.corpus import write_tokenizer
from swarm.config import TrainConfig
from swarm.host.saved_run import saved_runs
from swarm.train.optim.muon import Muon

SHAPE: dict[str, Any] = {
    "hidden_size": 384,
    "num_hidden_layers": 6,
    "num_attention_heads": 6,
    "max_position_embeddings": 512,
    "vocab_size": 8192,
    "bos_token_id": 0,
    "eos_token_id": 0,
    "use_cache": False,
}
CONFIGS = {
    "llama": LlamaConfig(**SHAPE, intermediate_size=1024),
    "gpt2": GPT2Config(**SHAPE, attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0),
}
WARM_STEPS = 2
TIMED_STEPS = 2
PLAIN_ROWS = 2


def peer_speed(model: Path, text: Path, home: Path, tokens: int) -> float:
    command = [sys.executable, "-m", "swarm", "start", str(model), str(text), "--from-scratch", f"--home={home}"]
    command += [f"--set=total_tokens={tokens}", "--ui=json", "--threads=1", "--listen=/ip4/127.0.0.1/tcp/0"]
    seconds_at: dict[int, float] = {}
    with psutil.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            for event in map(json.loads, process.stdout):
                if event.get("name") == "compile":
                    print(f"{event['text']} ({event['seconds']} s)", flush=True)
                    seconds_at = dict(list(seconds_at.items())[-1:])
                if event["event"] == "progress" and event["tokens"]:
                    seconds_at.setdefault(event["tokens"], sum(process.cpu_times()[:2]))
                if len(seconds_at) >= WARM_STEPS + TIMED_STEPS:
                    first, *_, last = list(seconds_at)[WARM_STEPS - 1 :]
                    return (last - first) / (seconds_at[last] - seconds_at[first])
        finally:
            for one in [*process.children(recursive=True), process]:
                one.kill()
    raise DidNotFinish("the peer has ended")


def plain_speed(config: Any, train: TrainConfig, precision: str, attention: str, mode: str) -> float:
    """With random tokens, fused AdamW and swarm's Muon."""
    torch.set_num_threads(1)
    model = AutoModelForCausalLM.from_config(config, attn_implementation=attention).train()
    named = dict(model.named_parameters())
    matrices = [named.pop(name) for name, one in list(named.items()) if one.ndim == 2 and any(map(str.isdigit, name))]
    muon = Muon(matrices, train, bits=32)
    adamw = torch.optim.AdamW(named.values(), fused=True)
    forward = torch.compile(model) if mode == "compiled" else model

    def step(microbatches: int) -> int:
        batch = torch.randint(config.vocab_size, (microbatches, PLAIN_ROWS, train.sequence_length))
        for rows in batch:
            with torch.autocast("cpu", enabled=precision == "bf16"):
                loss = forward(rows, labels=rows).loss
            loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        muon.step([one.grad for one in matrices], train.learning_rate)
        adamw.step()
        model.zero_grad()
        return batch.numel()

    step(microbatches=2)
    began = time.process_time()
    tokens = sum(step(train.batch_sequences // PLAIN_ROWS) for _ in range(TIMED_STEPS))
    return tokens / (time.process_time() - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path)
    parser.add_argument("family", choices=CONFIGS)
    parser.add_argument("--plain", nargs="*", default=["fp32:sdpa:compiled"])
    options = parser.parse_args()
    config = CONFIGS[options.family]
    with common.workspace() as folder:
        write_tokenizer(folder / "model", options.text, config.vocab_size)
        config.save_pretrained(folder / "model")
        parameters = AutoModelForCausalLM.from_config(config).num_parameters()
        ours = peer_speed(folder / "model", options.text, folder / "home", 20 * parameters)
        (run,) = saved_runs(folder / "home")
    print(f"{parameters:,} parameters, {run.train.step_tokens:,} tokens a step: a peer trains {ours:.0f} tokens/s")
    for setting in options.plain:
        theirs = plain_speed(config, run.train, *setting.split(":"))
        print(f"{setting}: {theirs:.0f} tokens/s; the peer is {ours / theirs:.2f} times as fast", flush=True)


if __name__ == "__main__":
    main()

"""One task of the benchmark, in a process that has the stand-in GPU. Prints its figures as a line of JSON."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import torch
import yaml

from benches.large_base.bench import MODELS, UNLIMITED_BYTES
from swarm.cli import chat, export
from swarm.config import PeerConfig, RunConfig, load_run
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import SwarmError
from swarm.events import Bus
from swarm.host.hardware.memory import CUDA_BYTES
from swarm.host.home import KEY_BYTES, Home
from swarm.model.architecture import from_values
from swarm.model.export.plain_weights import PlainWeights
from swarm.model.skeleton import build_skeleton, named_tensors, skeleton_from_config
from swarm.participant.entry.run_choice import complete_run, draft_run
from swarm.participant.participant import Participant
from swarm.testing.gpu.meter import meter
from swarm.train.holding.base_cache import BaseCache
from swarm.train.holding.plan import mode_selector, planner

BATCH_SEQUENCES, ANSWER_TOKENS = 8, 4
COMMON = {
    "num_key_value_heads": 8,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": False,
    "bos_token_id": 256,
    "eos_token_id": 256,
}
QUICK = {"hidden_size": 256, "intermediate_size": 512, "num_attention_heads": 32, "vocab_size": 2**17}
GPU = torch.device("cuda")


class _Done(Exception):
    """Ends the training thread, whose next step would take minutes."""


@dataclasses.dataclass
class Job:
    folder: Path
    model: str
    blocks: int
    tokens: int
    is_quick: bool
    gpu_limit_bytes: int
    main_limit_bytes: int

    @property
    def all_blocks(self) -> int:
        return MODELS[self.model]["num_hidden_layers"]

    def config(self, blocks: int) -> dict[str, Any]:
        return {**COMMON, **MODELS[self.model], **(QUICK if self.is_quick else {}), "num_hidden_layers": blocks}

    def run_file(self, model: dict[str, Any], *, blocks: int, sequences: int) -> Path:
        file = self.folder / f"run-{blocks}x{sequences}.yaml"
        file.write_text(
            yaml.safe_dump(
                {
                    "name": "large-base",
                    "model": {**model, "lora": {"rank": 16, "base": "nf4"}},
                    "fragments": blocks,
                    "data": {"stdlib": True},
                    "train": {"sequence_length": self.tokens, "batch_sequences": sequences},
                }
            )
        )
        return file

    def real_run_file(self) -> str:
        return str(self.run_file({"source": str(self.folder / "model")}, blocks=self.blocks, sequences=1))

    def full_run(self) -> RunConfig:
        return load_run(
            self.run_file({"config": self.config(self.all_blocks)}, blocks=self.all_blocks, sequences=BATCH_SEQUENCES)
        )

    def missing_bytes(self, wanted: Callable[[torch.Tensor], bool]) -> int:
        """Of the wanted tensors in the blocks that are not real."""
        missing = build_skeleton(self.full_run()).model.layers[self.blocks :]
        return sum(tensor.nbytes for _, tensor in named_tensors(missing) if wanted(tensor))

    def missing_state_bytes(self) -> int:
        """Weights and outer momentum of the missing adapters, as they were at the start and as they are."""
        return 4 * self.missing_bytes(lambda tensor: tensor.requires_grad)


@contextlib.contextmanager
def measured(*, uses_gpu: bool = True) -> Iterator[dict[str, Any]]:
    row: dict[str, Any] = {"main_bytes": 0}
    process, is_over = psutil.Process(), threading.Event()

    def watch() -> None:
        while not is_over.wait(0.01):
            before, resident = meter.allocated_bytes, process.memory_info().rss
            own = resident - max(before, meter.allocated_bytes) + CUDA_BYTES * uses_gpu
            row["main_bytes"] = max(row["main_bytes"], own)

    watcher, began, began_cpu = threading.Thread(target=watch, daemon=True), time.monotonic(), time.process_time()
    watcher.start()
    with meter.measure() as used:
        yield row
    is_over.set()
    watcher.join()
    row |= {
        "gpu_bytes": used.peak_bytes,
        "seconds": round(time.monotonic() - began, 2),
        "cpu_seconds": round(time.process_time() - began_cpu, 2),
    }


def write_model(job: Job) -> dict[str, Any]:
    skeleton = skeleton_from_config(from_values(job.config(job.blocks))).model
    # drawing billions of values would take minutes
    drawn = (0.02 * torch.randn(1_000_003, generator=torch.Generator().manual_seed(0))).bfloat16()

    def values(number: int, like: torch.Tensor) -> torch.Tensor:
        repeated = drawn.roll(number).repeat(-(-like.numel() // len(drawn)))[: like.numel()].view(like.shape)
        return repeated if like.ndim > 1 else torch.ones_like(repeated)

    tensors = ((name, values(number, like)) for number, (name, like) in enumerate(skeleton.state_dict().items()))
    (job.folder / "model").mkdir()
    PlainWeights(skeleton, tensors, False).write(job.folder / "model", dtype=torch.bfloat16, max_shard_bytes=5 * 10**9)
    byte_tokenizer().save_pretrained(job.folder / "model")
    return {}


def load(job: Job) -> dict[str, Any]:
    draft = draft_run(job.real_run_file())
    with measured() as row:
        complete_run(draft, device=GPU, cache=BaseCache(job.folder / "home"))[1].model.to(GPU)
    return row | {"more_gpu_bytes": job.missing_bytes(lambda _: True), "more_main_bytes": job.missing_state_bytes()}


def train(job: Job, *, may_stream: bool = True) -> dict[str, Any]:
    """One step of a real peer, in the memory mode that it would choose for all blocks. With `may_stream` false, the
    layers that it would stream stay on the GPU."""
    config = PeerConfig(
        new_swarm=True,
        run=job.real_run_file(),
        home=str(job.folder / ("home" if may_stream else "home-not-streamed")),
        device="cuda",
        max_memory=job.main_limit_bytes,
        max_gpu_memory=job.gpu_limit_bytes,
        listen=["/ip4/127.0.0.1/tcp/0"],
    )
    with mock.patch.object(planner, "available_bytes", lambda: job.main_limit_bytes):  # it may have less
        full = planner.plan_holding(job.full_run(), config, device=GPU, statuses={}, peer_id="nobody")
    if full.fragment_span != (0, job.all_blocks):
        raise SwarmError("the whole model does not fit by the plan", why=full.description)
    mode, losses = full.planner.memory_mode, []
    if not may_stream:
        meter.total_bytes, config = UNLIMITED_BYTES, dataclasses.replace(config, max_gpu_memory=UNLIMITED_BYTES)
        mode = dataclasses.replace(mode, streamed_layers=0)
        full = dataclasses.replace(full, planner=dataclasses.replace(full.planner, memory_mode=mode))
    elif mode.streamed_layers:
        mode = dataclasses.replace(mode, streamed_layers=job.blocks + (mode.streamed_layers > job.all_blocks))

    def on_step(loss: float, tokens: int) -> None:
        losses.append(loss)
        raise _Done

    with Home.open(config.home) as home:
        home.replace_key(bytes(KEY_BYTES))  # the peer id seeds the order of the text, and losses are compared

    with (
        mock.patch.object(mode_selector, "memory_levels", lambda *_, **__: iter([[mode]])),
        measured() as row,
        Home.open(config.home) as home,
        contextlib.ExitStack() as stack,
    ):
        peer = Participant(dataclasses.replace(config, no_validation=True), home, Bus(), on_step=on_step)
        peer.join()
        stack.callback(peer.close)
        peer.start()
        while peer.trainer.error is None:
            time.sleep(0.2)
        if not losses:
            raise peer.trainer.error
        real = peer.plan.needed
    return row | {
        "more_gpu_bytes": full.needed.gpu_bytes - real.gpu_bytes,
        "planned_gpu_bytes": real.gpu_bytes,
        "more_main_bytes": full.needed.main_bytes - real.main_bytes,
        "planned_main_bytes": real.main_bytes,
        "loss": losses[0],
        "plan": f"{full.planner.memory_mode.description}\n{full.needed.table()}",
    }


def answer(job: Job) -> dict[str, Any]:
    """A prompt and an answer that fill the run's sequence length."""
    prompt, config = "x" * (job.tokens - ANSWER_TOKENS), job.config(job.all_blocks)
    with measured() as row:
        arguments = ["--device", "cuda", "--prompt", prompt, "--max-tokens", str(ANSWER_TOKENS), "--json"]
        assert chat.main([str(job.folder / "home"), *arguments]) == 0
    width = config["hidden_size"] // config["num_attention_heads"] * config["num_key_value_heads"]
    keys_and_values = (job.all_blocks - job.blocks) * job.tokens * 2 * width * torch.bfloat16.itemsize
    more = job.missing_bytes(lambda _: True) + keys_and_values
    return row | {"more_gpu_bytes": more, "more_main_bytes": job.missing_state_bytes()}


def write_export(job: Job) -> dict[str, Any]:
    with measured(uses_gpu=False) as row:
        assert export.main([str(job.folder / "export"), "--home", str(job.folder / "home")]) == 0
    written = sum(file.stat().st_size for file in (job.folder / "export").glob("*.safetensors"))
    return row | {"more_gpu_bytes": 0, "more_main_bytes": job.missing_state_bytes(), "written_bytes": written}


TASKS = {
    "write": write_model,
    "first start": load,
    "resume": load,
    "train": train,
    "train, not streamed": functools.partial(train, may_stream=False),
    "chat": answer,
    "export": write_export,
}

if __name__ == "__main__":
    task, folder, settings = sys.argv[1:]
    print(json.dumps(TASKS[task](Job(Path(folder), **json.loads(settings)))))

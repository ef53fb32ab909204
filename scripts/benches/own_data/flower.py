"""Flower's FedAvg with PEFT: a server and one process per client, over gRPC on loopback.

Flower pins versions that conflict with those of the other benchmarks, so it is installed in a folder of its own:

    pip install --target flower-packages flwr==1.42.0
    export FLOWER_PACKAGES=$PWD/flower-packages
"""

from __future__ import annotations

import json
import math
import multiprocessing
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from benches.public_tasks import Pair, prompt_of
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

from swarm.config.lora import LoraConfig
from swarm.errors import SwarmError
from swarm.model.compute.segment_attention import IGNORED

WARMUP_SHARE, LIMIT_S = 0.03, 4 * 3600.0
HOST = "127.0.0.1"
OFFLINE = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1", "no_grpc_proxy": HOST}


class FlowerResult(NamedTuple):
    model: Any
    """with the adapters merged"""
    bytes_sent: int
    """serialized parameters, from the server and all clients together"""
    seconds: float
    """from the start of the server's process to its exit"""


@dataclass(frozen=True)
class _Job:
    model: str
    clients: Sequence[Sequence[Pair]]
    rate: float
    rounds: int
    epochs: int
    seed: int
    batch_rows: int


def train_flower(
    model: str,
    clients: Sequence[Sequence[Pair]],
    *,
    rate: float,
    rounds: int,
    epochs: int = 3,
    seed: int = 0,
    batch_rows: int = 8,
) -> FlowerResult:
    """`clients`: the training rows of each, which it reads `epochs` times over all rounds. Raises SwarmError."""
    job = _Job(model, clients, rate, rounds, epochs, seed, batch_rows)
    paths = [os.environ.get("FLOWER_PACKAGES"), str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")]
    with tempfile.TemporaryDirectory() as folder, Path(folder, "log").open("w+") as log:
        Path(folder, "job.json").write_text(json.dumps(asdict(job)))
        env = {**os.environ, **OFFLINE, "FLWR_HOME": folder, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
        began, command = time.monotonic(), [sys.executable, "-m", __name__, folder]
        with subprocess.Popen(command, env=env, stdout=log, stderr=log, start_new_session=True) as server:
            try:
                server.wait(LIMIT_S)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(server.pid, signal.SIGKILL)
        seconds = time.monotonic() - began
        if server.returncode:
            log.seek(0)
            raise SwarmError("Flower has failed", why=log.read()[-1000:], do=f"install it as described in {__file__}")
        adapted, arrays = _adapted_model(job), dict(np.load(Path(folder, "result.npz")))
    bytes_sent = int(arrays.pop("bytes_sent"))
    _set_adapters(adapted, list(arrays.values()))
    return FlowerResult(adapted.merge_and_unload(), bytes_sent, seconds)


def _adapted_model(job: _Job) -> Any:
    import peft

    torch.manual_seed(job.seed)
    config = peft.LoraConfig(r=LoraConfig.rank, lora_alpha=int(LoraConfig.alpha), target_modules="all-linear")
    return peft.get_peft_model(AutoModelForCausalLM.from_pretrained(job.model, dtype=torch.float32), config)


def _adapters(model: Any) -> list[torch.Tensor]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def _get_adapters(model: Any) -> list[Any]:
    return [parameter.detach().numpy() for parameter in _adapters(model)]


def _set_adapters(model: Any, arrays: Sequence[Any]) -> None:
    for parameter, array in zip(_adapters(model), arrays, strict=True):
        parameter.detach().copy_(torch.tensor(array))


def _loss(model: Any, tokenizer: Any, rows: Sequence[Pair]) -> torch.Tensor:
    """Like a peer, it computes the logits of the answers only."""
    prompts = [tokenizer(prompt_of(question)).input_ids for question, _ in rows]
    answers = [[*tokenizer(f" {answer}").input_ids, tokenizer.eos_token_id] for _, answer in rows]
    examples = list(zip(prompts, answers, strict=True))
    ids = pad_sequence([torch.tensor(prompt + answer) for prompt, answer in examples], batch_first=True)
    labels = [torch.tensor([IGNORED] * len(prompt) + answer) for prompt, answer in examples]
    targets = pad_sequence(labels, batch_first=True, padding_value=IGNORED)[:, 1:]
    hidden = model.get_base_model().base_model(input_ids=ids).last_hidden_state[:, :-1]
    is_target = targets != IGNORED
    return functional.cross_entropy(model.get_output_embeddings()(hidden[is_target]), targets[is_target])


def _run_client(job: _Job, model: Any, rows: Sequence[Pair], port: int) -> None:
    """AdamW keeps its moments between rounds, and the rate decays linearly over the whole run."""
    from flwr.client import NumPyClient, start_client

    tokenizer, rng = AutoTokenizer.from_pretrained(job.model), random.Random(job.seed)
    order = [row for _ in range(job.epochs) for row in rng.sample(rows, len(rows))]
    steps = math.ceil(len(order) / job.batch_rows)
    optimizer = torch.optim.AdamW(_adapters(model.train()), fused=True, weight_decay=0)

    class Client(NumPyClient):
        def fit(self, parameters: list[Any], config: dict[str, Any]) -> tuple[list[Any], int, dict[str, Any]]:
            _set_adapters(model, parameters)
            for step in range((config["round"] - 1) * steps // job.rounds, config["round"] * steps // job.rounds):
                optimizer.param_groups[0]["lr"] = job.rate * min((step + 1) / (WARMUP_SHARE * steps), 1 - step / steps)
                _loss(model, tokenizer, order[step * job.batch_rows : (step + 1) * job.batch_rows]).backward()
                torch.nn.utils.clip_grad_norm_(_adapters(model), 1.0)
                optimizer.step()
                optimizer.zero_grad()
            return _get_adapters(model), len(rows), {}

    while True:  # Flower's client does not wait for a server that is still starting
        with socket.socket() as probe:
            if not probe.connect_ex((HOST, port)):
                break
        time.sleep(0.1)
    start_client(server_address=f"{HOST}:{port}", client=Client().to_client(), insecure=True)


def _run_server(job: _Job, model: Any, port: int, result: Path) -> None:
    from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
    from flwr.server import ServerConfig, start_server
    from flwr.server.strategy import FedAvg

    class CountingFedAvg(FedAvg):
        bytes_sent = 0

        def aggregate_fit(self, server_round: int, results: list[Any], failures: list[Any]) -> Any:
            if failures:
                raise RuntimeError(f"a client has failed: {failures[0]!r}")
            # each client has received as much as it returns
            self.bytes_sent += 2 * sum(len(tensor) for _, reply in results for tensor in reply.parameters.tensors)
            self.newest, metrics = super().aggregate_fit(server_round, results, failures)
            return self.newest, metrics

    strategy = CountingFedAvg(
        fraction_evaluate=0.0,
        min_fit_clients=len(job.clients),
        min_available_clients=len(job.clients),
        initial_parameters=ndarrays_to_parameters(_get_adapters(model)),
        on_fit_config_fn=lambda number: {"round": number},
    )
    start_server(server_address=f"{HOST}:{port}", config=ServerConfig(num_rounds=job.rounds), strategy=strategy)
    np.savez(result, *parameters_to_ndarrays(strategy.newest), bytes_sent=strategy.bytes_sent)


def _main(folder: Path) -> None:
    torch.set_num_threads(1)
    job = _Job(**json.loads((folder / "job.json").read_text()))
    model = _adapted_model(job)
    with socket.create_server((HOST, 0)) as free:
        port = free.getsockname()[1]
    context = multiprocessing.get_context("fork")
    for rows in job.clients:  # before gRPC starts, which does not survive a fork
        context.Process(target=_run_client, args=(job, model, rows, port), daemon=True).start()
    _run_server(job, model, port, folder / "result.npz")


if __name__ == "__main__":
    _main(Path(sys.argv[1]))

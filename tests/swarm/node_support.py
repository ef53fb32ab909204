"""Runs a function of a test on several ranks with gloo, and a small training script for them.

`python -m tests.swarm.node_support FOLDER` is one rank. It runs the call that is stored in the folder.
"""

import contextlib
import copy
import os
import pickle
import subprocess
import sys
import tempfile
import time
import traceback
from datetime import timedelta
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

import swarm

ROOT = Path(__file__).parents[2]
LOOPBACK, STEPS, PATIENCE_S = "/ip4/127.0.0.1/tcp/0", 60, 120


class Job:
    """Starts `function(*arguments, **options)` on each rank, with or without torchrun."""

    def __init__(self, folder, function, *arguments, ranks=2, torchrun=False, **options):
        self._folder = Path(tempfile.mkdtemp(dir=folder))
        self._ranks = ranks
        (self._folder / "call").write_bytes(pickle.dumps((function, arguments, options)))
        words = ["-m", __name__, str(self._folder)]
        if torchrun:
            launcher = ["-m", "torch.distributed.run", f"--nproc-per-node={ranks}", "--rdzv-backend=c10d"]
            self.processes = [self._start([*launcher, "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1", *words])]
        else:
            self.processes = [self._start(words, RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=ranks) for rank in range(ranks)]

    def _start(self, words, **variables):
        variables |= {"LOCAL_WORLD_SIZE": self._ranks}
        variables |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": 1, "ACCELERATE_USE_CPU": 1}
        environment = os.environ | {name: str(value) for name, value in variables.items()}
        with (self._folder / "log").open("a") as log:
            return subprocess.Popen([sys.executable, *words], cwd=ROOT, env=environment, stdout=log, stderr=log)

    @property
    def log(self):
        return (self._folder / "log").read_text()

    def wait(self):
        """Return the exit codes."""
        try:
            return [process.wait(PATIENCE_S) for process in self.processes]
        finally:
            for process in self.processes:
                process.kill()
            (self._folder.parent / "failure").unlink(missing_ok=True)
            print(self.log)

    def results(self):
        assert not any(self.wait())
        return [pickle.loads((self._folder / f"result-{rank}").read_bytes()) for rank in range(self._ranks)]


def rank():
    return dist.get_rank() if dist.is_initialized() else 0


def publish(path, text=""):
    path.with_suffix(f".{os.getpid()}").write_text(text)
    path.with_suffix(f".{os.getpid()}").replace(path)


def published(path):
    deadline = time.monotonic() + PATIENCE_S
    while not path.exists():
        assert time.monotonic() < deadline, f"nobody has written {path}"
        assert not (failure := path.with_name("failure")).exists(), failure.read_text()
        time.sleep(0.01)
    return path.read_text()


def divided(model, kind, units=()):
    """Wrap a model with `ddp` or `fsdp`, or leave it whole."""
    if kind == "fsdp":
        from torch.distributed.fsdp import fully_shard

        for module in (*units, model):
            fully_shard(module)
    return nn.parallel.DistributedDataParallel(model) if kind == "ddp" else model


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor.clone()


def values(model):
    """All floating-point tensors of a model as one vector."""
    return torch.cat([whole(one).flatten() for one in model.state_dict().values() if one.is_floating_point()])


class MasterSGD(torch.optim.SGD):
    """Steps a copy of each weight, as optimizers for 16 bits do."""

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in (one for one in group["params"] if one.grad is not None):
                master = self.state[parameter].setdefault("master", parameter.clone())
                parameter.copy_(master.sub_(group["lr"] * parameter.grad))


class Script:
    """A regression with a frozen layer and buffers. No size divides by two, and the last layer has a single row."""

    def __init__(self, kind=None, *, steps=STEPS, accumulation=1, optimizer=torch.optim.AdamW, has_average=False):
        torch.manual_seed(0)
        frozen = nn.Linear(9, 301).requires_grad_(False)
        self.layers = nn.Sequential(frozen, nn.Linear(301, 33), nn.BatchNorm1d(33), nn.Tanh(), nn.Linear(33, 1))
        if has_average:
            self.layers[4].average = nn.Parameter(self.layers[4].weight.detach().clone(), requires_grad=False)
        self.model = divided(self.layers, kind, self.layers[:2])
        self.steps, self.accumulation = steps, accumulation
        self.optimizer = optimizer([one for one in self.model.parameters() if one.requires_grad], 0.01)
        self.scheduler = torch.optim.lr_scheduler.OneCycleLR(self.optimizer, 0.01, steps, cycle_momentum=False)
        self.generator = torch.Generator().manual_seed(rank())
        self.losses = []

    def wrap(self, home, **options):
        options = {"steps": self.steps, "scheduler": self.scheduler, "home": home, "listen": LOOPBACK} | options
        self.optimizer = swarm.Optimizer(self.model, self.optimizer, **options)
        if self.optimizer.seed is not None:
            self.generator.manual_seed(self.optimizer.seed + rank())
        return self.optimizer

    def train(self, steps=None, *, step_s=0.0, after_step=lambda: None):
        for _ in range(self.steps if steps is None else steps):
            if getattr(self.optimizer, "is_finished", False):
                break
            self.take_step()
            after_step()
            time.sleep(step_s)
        return self

    def take_step(self):
        self.optimizer.zero_grad()
        for part in range(1, self.accumulation + 1):
            skips_sync = part < self.accumulation and hasattr(self.model, "no_sync")
            with self.model.no_sync() if skips_sync else contextlib.nullcontext():
                loss = self.loss(torch.randn(16, 9, generator=self.generator))
                loss.backward()
        self.optimizer.step()
        self.scheduler.step()
        self.losses.append(loss.item())
        if hasattr(head := self.layers[4], "average"):
            head.average.detach().lerp_(head.weight.detach(), 0.1)

    def loss(self, inputs):
        return nn.functional.mse_loss(self.model(inputs), inputs[:, :1] - inputs[:, 1:2])

    @torch.no_grad()
    def score(self):
        self.model.eval()
        loss = self.loss(torch.randn(256, 9, generator=torch.Generator().manual_seed(99))).item()
        self.model.train()
        return loss

    def checkpoint(self):
        return [copy.deepcopy(part.state_dict()) for part in (self.layers, self.optimizer, self.scheduler)]

    def restore(self, checkpoint):
        for part, state in zip((self.layers, self.optimizer, self.scheduler), checkpoint, strict=True):
            part.load_state_dict(state)
        return self


def main(folder):
    function, arguments, options = pickle.loads((folder / "call").read_bytes())
    own, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    store = dist.FileStore(str(folder / "store"), ranks)
    dist.init_process_group("gloo", store=store, rank=own, world_size=ranks, timeout=timedelta(seconds=PATIENCE_S))
    torch.set_num_threads(1)
    mock.patch("swarm.host.libraries.installation._origin", lambda: "https://git.example/swarm").start()
    try:
        (folder / f"result-{own}").write_bytes(pickle.dumps(function(*arguments, **options)))
    except Exception:
        publish(folder.parent / "failure", traceback.format_exc())  # So that the test need not wait for this rank.
        raise
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))

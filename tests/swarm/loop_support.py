"""A small training script with the variations that real ones have. It runs with and without `swarm.Optimizer`."""

import contextlib
import copy
from dataclasses import dataclass

import torch
from accelerate import Accelerator
from torch import nn, optim
from torch.optim import lr_scheduler

import swarm

LOOPBACK, STEPS = "/ip4/127.0.0.1/tcp/0", 60
INPUTS = torch.randn(STEPS, 32, 8, generator=torch.Generator().manual_seed(0))
TARGETS = 1 + INPUTS[..., :1] + INPUTS[..., 1:2].abs()
OPTIMIZERS = {
    "sgd": lambda weights, scale: optim.SGD(weights, 0.05 / scale),
    "nesterov": lambda weights, scale: optim.SGD(weights, 0.01 / scale, momentum=0.9, nesterov=True),
    "adamw": lambda weights, scale: optim.AdamW(weights, 0.02),
    "rmsprop": lambda weights, scale: optim.RMSprop(weights, 0.01),
    "adagrad": lambda weights, scale: optim.Adagrad(weights, 0.1),
    "adadelta": lambda weights, scale: optim.Adadelta(weights, 5.0, eps=1e-6 * min(scale, 1)),
    "rprop": lambda weights, scale: optim.Rprop(weights, 0.01),
}
SCHEDULES = {
    "constant": lambda optimizer, rate: None,
    "by hand": lambda optimizer, rate: optimizer.param_groups[0].update(lr=1e-6 * rate),
    "cosine": lambda optimizer, rate: lr_scheduler.CosineAnnealingLR(optimizer, STEPS),
    "restarts": lambda optimizer, rate: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 20),
    "warm-up": lambda optimizer, rate: lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 10)),
    "one cycle": lambda optimizer, rate: lr_scheduler.OneCycleLR(optimizer, rate, STEPS, cycle_momentum=False),
}


@dataclass(frozen=True)
class Recipe:
    optimizer: str = "adamw"
    schedule: str = "cosine"
    accumulation: str = "none"
    freezing: str = "none"
    dtype: torch.dtype = torch.float32
    loss_scale: float = 1.0


class Loop:
    def __init__(self, recipe=None, *, seed=0, stride=1):
        torch.manual_seed(seed)
        self.stride = stride
        self.recipe = recipe = recipe or Recipe()
        self.layers = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1)).to(recipe.dtype)
        self.model, self.step = nn.ModuleDict({"layers": self.layers}), 0
        if recipe.freezing == "moving average":
            self.model["average"] = copy.deepcopy(self.layers).requires_grad_(False)
        self.layers[0].requires_grad_(recipe.freezing not in ("always", "at first"))
        self.optimizer = OPTIMIZERS[recipe.optimizer](self.layers.parameters(), recipe.loss_scale)
        self.rate = self.optimizer.param_groups[0]["lr"]
        self.scheduler = SCHEDULES[recipe.schedule](self.optimizer, self.rate)
        self.accumulate = contextlib.nullcontext
        if recipe.accumulation == "accelerate":
            accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
            self.optimizer, self.scheduler = accelerator.prepare(self.optimizer, self.scheduler)
            self.accumulate = accelerator.accumulate

    def wrap(self, home, **options):
        options = {"steps": STEPS, "scheduler": self.scheduler, "home": home, "listen": LOOPBACK} | options
        self.optimizer = swarm.Optimizer(self.model, self.optimizer, **options)
        return self.optimizer

    def train(self, until=STEPS):
        while self.step < until and not getattr(self.optimizer, "is_finished", False):
            self.take_step()
        return self

    def take_step(self):
        recipe, parts = self.recipe, 1 if self.recipe.accumulation == "none" else 2
        if recipe.freezing in ("at first", "after wrapping"):
            self.layers[0].requires_grad_(self.step >= 10)
        for part in range(parts):
            with self.accumulate():
                rows = self.step * self.stride % STEPS, slice(part, None, parts)
                (self.loss(rows) * recipe.loss_scale / parts).backward()
                if recipe.accumulation == "accelerate" or part == parts - 1:
                    self.optimizer.step()
                    if self.scheduler is not None:
                        self.scheduler.step()
                    self.optimizer.zero_grad()
        self.step += 1
        if recipe.schedule == "by hand":
            self.optimizer.param_groups[0]["lr"] = self.rate * min(1, self.step / 10)
        if recipe.freezing == "moving average":
            for average, weight in zip(self.model["average"].parameters(), self.layers.parameters(), strict=True):
                average.lerp_(weight.detach(), 0.05)

    def loss(self, rows=...):
        return nn.functional.mse_loss(self.layers(INPUTS[rows].to(self.recipe.dtype)).float(), TARGETS[rows])

    def checkpoint(self):
        return self.step, [copy.deepcopy(part.state_dict()) for part in self._parts()]

    def restore(self, checkpoint):
        self.step, states = copy.deepcopy(checkpoint)
        for part, state in zip(self._parts(), states, strict=True):
            part.load_state_dict(state)
        return self

    def _parts(self):
        return [part for part in (self.model, self.optimizer, self.scheduler) if part is not None]


def assert_same_weights(one, other):
    """Up to the rounding of the run's float32 weights."""
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=1e-5, atol=1e-6)

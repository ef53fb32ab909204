"""Installs plug-ins for one test: the example package, those of docs/python.md, and another's optimizer."""

import contextlib
import sys
import tempfile
import tomllib
from pathlib import Path
from unittest import mock

import torch

from swarm.config import plugins
from tests.manual import code_blocks

ROOT = Path(__file__).parents[1]
EXAMPLE = ROOT / "examples" / "swarm-sparseloco"


class Lion(torch.optim.Optimizer):
    """Like many optimizers outside torch, it counts its steps in plain numbers."""

    def __init__(self, params, lr, betas=(0.9, 0.99), weight_decay=0.0):
        super().__init__(params, {"lr": lr, "betas": betas, "weight_decay": weight_decay, "steps": 0})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            group["steps"] += 1
            first, second = group["betas"]
            for weight in group["params"]:
                state = self.state[weight]
                state["damping"] = state.get("damping", 1) * 0.9
                momentum = state.setdefault("momentum", torch.zeros_like(weight))
                direction = torch.tanh(100 * momentum.lerp(weight.grad, 1 - first))
                length = (1 - state["damping"]) * (1 + 1 / group["steps"])
                weight -= group["lr"] * (length * direction + group["weight_decay"] * weight)
                state["momentum"] = momentum.lerp(weight.grad, 1 - second)


@contextlib.contextmanager
def installed(package, groups):
    """Put the metadata of a package on the path. `groups`: group -> name -> entry point. Yields its folder."""
    with tempfile.TemporaryDirectory() as folder, mock.patch.object(sys, "path", [*sys.path, folder]):
        info = Path(folder, f"{package.replace('-', '_')}-1.0.dist-info")
        info.mkdir()
        (info / "METADATA").write_text(f"Name: {package}\nVersion: 1.0\n")
        with (info / "entry_points.txt").open("w") as file:
            for group, entries in groups.items():
                print(f"[{group}]", *(f"{name} = {value}" for name, value in entries.items()), sep="\n", file=file)
        _forget()
        try:
            yield Path(folder)
        finally:
            _forget()


@contextlib.contextmanager
def installed_plugins():
    smoothed, signs, project = code_blocks("python.md", "### A complete plug-in")[:3]
    bold, bold_project = code_blocks("python.md", "### A training method")[:2]
    with (
        installed("my-plugins", _entry_points(project)) as folder,
        installed("bold", _entry_points(bold_project)),
        installed("swarm-sparseloco", _entry_points((EXAMPLE / "pyproject.toml").read_text())),
        installed("lion", {"swarm.optimizers": {"lion": "tests.plugins:Lion"}}),
    ):
        for module, source in {"smoothed": smoothed, "signs": signs, "bold": bold}.items():
            (folder / f"{module}.py").write_text(source)
        sys.path.append(str(EXAMPLE))
        yield


def _entry_points(project):
    return tomllib.loads(project)["project"]["entry-points"]


def _forget():
    plugins.load.cache_clear()
    plugins._of_other_packages.cache_clear()

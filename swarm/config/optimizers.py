"""The inner optimizers that `train.optimizer` can name."""

from dataclasses import dataclass
from typing import Any

from swarm.config import plugins


@dataclass(frozen=True)
class OptimizerSpec:
    name: str
    max_memory_rounds: float = 10.0
    """The longest memory of DiLoCo's outer momentum that suits it (averaging/methods/diloco.py)"""
    implementation: str | None = None
    """The `MatrixOptimizer` for the matrices of the blocks, as `module:Class`. AdamW trains the rest"""
    torch_class: Any = None
    """The `torch.optim.Optimizer` that trains all parameters instead"""


ADAMW = OptimizerSpec("AdamW")
MUON = OptimizerSpec("Muon", max_memory_rounds=10 / 3, implementation="swarm.train.optim.muon:Muon")


def optimizer_spec(name: str) -> OptimizerSpec:
    """Load an inner optimizer, whose entry point is an `OptimizerSpec` or a class of torch's kind. Raises
    PluginError."""
    found = plugins.load("optimizer", name)
    return found if isinstance(found, OptimizerSpec) else OptimizerSpec(name, torch_class=found)

"""The inner optimizers that `train.optimizer` can name."""

from dataclasses import dataclass


@dataclass(frozen=True)
class OptimizerSpec:
    name: str
    max_memory_rounds: float
    """The longest memory of DiLoCo's outer momentum that suits it (averaging/methods/diloco.py)"""
    implementation: str | None = None
    """The `MatrixOptimizer` in train/optim/ for the matrices of the blocks, as `module:Class`. AdamW trains the rest"""


INNER_OPTIMIZERS = {
    "adamw": OptimizerSpec("AdamW", max_memory_rounds=10.0),
    "muon": OptimizerSpec("Muon", max_memory_rounds=10 / 3, implementation="muon:Muon"),
}

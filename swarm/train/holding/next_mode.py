"""The memory modes that a peer can switch to while it trains, after one sequence at a time has run out of memory."""

from __future__ import annotations

import weakref
from collections.abc import Callable

from swarm.model.chunked_loss import set_chunk_targets
from swarm.model.fragments import find_blocks
from swarm.model.model_builder import CausalModel
from swarm.model.recompute import recompute_blocks
from swarm.train.holding.memory_modes import MemoryMode
from swarm.train.optim.moments import eight_bit_problem
from swarm.train.optim.optimizers import OptimizerSet


class NextMode:
    """Recomputation comes first here, unlike in a plan, because a switch to 8-bit moments resets the optimizer."""

    def __init__(self, mode: MemoryMode, model: Callable[[], CausalModel], optimizers: OptimizerSet) -> None:
        """`model` returns the model that computes now; that of a stage is replaced when the peer moves."""
        self._mode, self._model, self._optimizers = mode, model, optimizers
        self._recomputed = weakref.WeakSet[CausalModel]()
        self._may_use_eight_bits = mode.may_use_eight_bits

    def __call__(self) -> str:
        """Switch, on the training thread, and describe the change. Returns "" if no mode is left."""
        model = self._model()
        if not self._mode.recompute and model not in self._recomputed:
            self._recomputed.add(model)
            for block in model.get_submodule(find_blocks(model)[0]).children():
                vars(block).pop("forward", None)  # that of compiled blocks, which recompute_blocks would keep
            set_chunk_targets(model, 0)
            recompute_blocks(model, self._mode.block_forward)
            return "blocks that are computed twice"
        if self._may_use_eight_bits and not eight_bit_problem(model.device):
            self._may_use_eight_bits = False
            self._optimizers.use_eight_bits()
            return "8-bit moments"
        return ""

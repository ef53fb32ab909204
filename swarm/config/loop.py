"""The `loop` section of a run config, which marks a run of `swarm.Optimizer` or `swarm.TrainerCallback`."""

from dataclasses import dataclass

from swarm.errors import ConfigError

DRAWN_SEED = 2**30
"""Seeds from here on come from torch, a clock or swarm itself, and so do not tell experiments apart"""
HOW_TO_JOIN_LOOP = "run the same training script, with the invitation in the variable SWARM_JOIN"


@dataclass(frozen=True)
class LoopConfig:
    """The model of a run whose peers bring their own training loop. Such a run counts each step as one token."""

    model: str
    """Class and size of the model, for messages"""
    shapes_digest: str
    """Digest of the names and shapes of the tensors that are averaged"""
    frozen_digest: str
    """Digest of the names of the frozen parameters, and of a sample of their values"""
    buffer_fragment: int | None = None
    """The fragment with the buffers, such as BatchNorm's statistics. Its rounds take a plain mean"""


def own_loop_error(run_id: str) -> ConfigError:
    """The error of a command that needs the run's model."""
    return ConfigError(
        f"the run {run_id} belongs to a training script, and this command cannot build its model",
        why="it was started with swarm.Optimizer or swarm.TrainerCallback",
        do=f"to join it, {HOW_TO_JOIN_LOOP}. To use its model, save it from that script",
    )

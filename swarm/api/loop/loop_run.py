"""The run of a training script: its settings, the stored run that it resumes, and whether a joined run fits it."""

import dataclasses
import math
import re
import secrets
from collections.abc import Mapping
from typing import Any

import torch

from swarm.api.loop.shared_tensors import SharedTensors
from swarm.averaging.state.global_state import GlobalState
from swarm.config import AccessConfig, AveragingConfig, ModelConfig, RunConfig, TrainConfig
from swarm.config.loop import DRAWN_SEED, LoopConfig
from swarm.config.reader import dataclass_from_dict, need
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.home.saved_run import saved_runs
from swarm.peer.join.plugin_check import with_plugin_digests

FEWEST_ROUND_STEPS, MOST_ROUND_STEPS, USUAL_ROUNDS = 4, 50, 50
MAX_DECLARED_RATE = 10.0
CHECKPOINT_KEYS = RUN_KEY, STEP_KEY, LENGTH_KEY = "swarm_run", "swarm_step", "swarm_steps"
"""Keys of the optimizer's first parameter group. With them, a script's own checkpoint names its run, its step, and the
script's `steps`"""
MAX_ROUNDING = 0.25
"""Each epoch is rounded to whole steps, so the same epochs on other ranks can have this much more or fewer batches"""


def checkpoint_step(group: Mapping[str, Any], steps: int) -> int:
    """Return the step of a script's own checkpoint, of `steps`. With other ranks, the script may have had others."""
    return int(group.get(STEP_KEY, 0) * steps // group.get(LENGTH_KEY, steps))


def peak_rate(optimizer: torch.optim.Optimizer) -> float:
    """The highest learning rate that the optimizer will have, which bounds what a round may change. Schedulers keep it
    in `initial_lr` or `max_lr`. It is 1 for an optimizer that chooses its own rate."""
    rates = [float(group.get(key) or 0) for group in optimizer.param_groups for key in ("lr", "initial_lr", "max_lr")]
    return min(MAX_DECLARED_RATE, max(rates) or 1.0)


def usual_round_steps(steps: int) -> int:
    return min(max(steps // USUAL_ROUNDS, FEWEST_ROUND_STEPS), MOST_ROUND_STEPS)


def draft_run(
    tensors: SharedTensors, *, name: str | None, steps: int, round_steps: int | None, private: bool, **averaging: Any
) -> RunConfig:
    """The settings of a script's run, without what is particular to one start. `averaging`: keys of that section.
    Raises ConfigError."""
    for key, value in (("steps", steps), ("steps_per_round", 1 if round_steps is None else round_steps)):
        if type(value) is not int or value < 1:
            raise ConfigError(f"{key} must be a positive integer", why=f"got {value!r}")
    loop = tensors.config
    rate = peak_rate(tensors.optimizer)
    class_name = re.sub("[^a-z0-9]", "", loop.model.split()[0].lower())[:40] or "model"
    is_adaptive = averaging.get("outer_learning_rate") is None and averaging.get("outer_momentum") is None
    round_batches = (round_steps or usual_round_steps(steps)) * tensors.ranks
    averaging.update(adaptive=is_adaptive, tokens_per_round=round_batches, warm_steps=0)
    rounds: AveragingConfig = dataclass_from_dict(AveragingConfig, averaging, origin="swarm.Optimizer", at="")
    why = "it averages gradients, and the script's optimizer takes steps of its own"
    need(rounds.method.has_inner_steps, f"a training script cannot use the method {rounds.mode}", why)
    run = RunConfig(
        name=class_name if name is None else name,
        model=ModelConfig(),
        loop=loop,
        seed=min(torch.initial_seed(), DRAWN_SEED),
        fragments=len(tensors.fragments),
        access=AccessConfig(join="invite" if private else "open"),
        # a constant rate, since the schedule is the script's
        train=TrainConfig(
            sequence_length=1,
            batch_sequences=tensors.ranks,
            total_tokens=steps * tensors.ranks,
            learning_rate=rate,
            final_learning_rate=1.0,
        ),
        averaging=rounds,
    )
    return with_plugin_digests(run)


def stored_run(draft: RunConfig, home: Home, restored_id: str | None) -> RunConfig | None:
    """The run whose checkpoint the script has restored, or else the newest one with its settings. Initial weights are
    not compared, since a script without a seed draws others at each start."""
    for run in sorted(saved_runs(home.path), key=lambda run: run.run_id != restored_id):
        if run.loop is None or not home.run_store(run.run_id).has_checkpoints():
            continue
        own = _on_ranks_of(run, draft)
        is_other_seed = run.seed != own.seed and max(run.seed, own.seed) < DRAWN_SEED
        has_same_start = (run.train, run.loop) == (own.train, own.loop) and not is_other_seed
        if _settings(run) == _settings(own) and (has_same_start or run.run_id == restored_id):
            return run
    return None


def _on_ranks_of(run: RunConfig, draft: RunConfig) -> RunConfig:
    """Return the draft as it would be with as many ranks as began this run. A script either keeps its steps or its
    epochs, and may scale its learning rate with the ranks."""
    train, own = run.train, draft.train
    has_same_epochs = math.isclose(train.total_tokens, own.total_tokens, rel_tol=MAX_ROUNDING)
    if train.batch_sequences == own.batch_sequences or not (train.steps == own.steps or has_same_epochs):
        return draft
    ratio = train.batch_sequences / own.batch_sequences
    is_scaled = any(math.isclose(train.learning_rate, own.learning_rate * ratio**power) for power in (0, 0.5, 1))
    return dataclasses.replace(
        draft,
        train=train if is_scaled else dataclasses.replace(train, learning_rate=own.learning_rate),
        averaging=dataclasses.replace(draft.averaging, tokens_per_round=run.averaging.tokens_per_round),
    )


def _settings(run: RunConfig) -> tuple[object, ...]:
    """What a checkpoint cannot change, unlike the learning rate, the seed and frozen parameters."""
    return run.name, run.is_private, run.train.total_tokens, run.averaging, run.loop and run.loop.shapes_digest


def new_run(draft: RunConfig, states: Mapping[int, GlobalState], peer_id: str) -> RunConfig:
    assert draft.access is not None
    return dataclasses.replace(
        draft,
        nonce=secrets.token_hex(8),
        initial_digests=[state.digest for state in states.values()],
        access=dataclasses.replace(draft.access, owner=peer_id),
    )


def check_same_model(run: RunConfig, own: LoopConfig) -> None:
    """Compare the script's model with the run's. Raises ConfigError unless the run trains a model of these shapes."""
    if run.loop is None:
        raise ConfigError(
            f"the run {run.run_id} does not belong to a training script",
            why="its peers build the model and read the text themselves",
            do="join it with the command swarm join, or with swarm.join",
        )
    if run.loop.shapes_digest != own.shapes_digest:
        sizes = f"the run has {run.loop.model}, and this script {own.model}"
        raise ConfigError(
            f"the model differs from that of the run {run.run_id}",
            why=sizes if run.loop.model != own.model else "its parameters or buffers have other names or shapes",
            do="build the model as the owner's script does, and freeze the same parameters",
        )

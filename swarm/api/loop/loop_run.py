"""The run of a training script: its settings, the stored run that it resumes, and whether a joined run fits it."""

from __future__ import annotations

import dataclasses
import re
import secrets
from collections.abc import Mapping

import torch

from swarm.api.loop.shared_tensors import SharedTensors
from swarm.averaging.state.global_state import GlobalState
from swarm.config import SPOKEN_FORMATS, AccessConfig, AveragingConfig, ModelConfig, RunConfig, TrainConfig
from swarm.config.loop import LoopConfig
from swarm.errors import ConfigError
from swarm.host.home import Home
from swarm.host.saved_run import saved_runs
from swarm.train.storage.checkpoint import all_checkpoints

FEWEST_ROUND_STEPS, MOST_ROUND_STEPS, USUAL_ROUNDS = 4, 50, 50
MAX_DECLARED_RATE = 10.0


def peak_rate(optimizer: torch.optim.Optimizer) -> float:
    """The highest learning rate that the optimizer will have, which bounds what a round may change. Schedulers keep it
    in `initial_lr` or `max_lr`. It is 1 for an optimizer that chooses its own rate."""
    rates = [float(group.get(key) or 0) for group in optimizer.param_groups for key in ("lr", "initial_lr", "max_lr")]
    return min(MAX_DECLARED_RATE, max(rates) or 1.0)


def usual_round_steps(steps: int) -> int:
    return min(max(steps // USUAL_ROUNDS, FEWEST_ROUND_STEPS), MOST_ROUND_STEPS)


def draft_run(
    tensors: SharedTensors, *, name: str | None, steps: int, round_steps: int | None, private: bool
) -> RunConfig:
    """The settings of a script's run, without what is particular to one start. Raises ConfigError."""
    for key, value in (("steps", steps), ("steps_per_round", 1 if round_steps is None else round_steps)):
        if type(value) is not int or value < 1:
            raise ConfigError(f"{key} must be a positive integer", why=f"got {value!r}")
    loop, rate = tensors.config, peak_rate(tensors.optimizer)
    class_name = re.sub("[^a-z0-9]", "", loop.model.split()[0].lower())[:40] or "model"
    return RunConfig(
        name=class_name if name is None else name,
        model=ModelConfig(),
        loop=loop,
        fragments=len(tensors.fragments),
        format=SPOKEN_FORMATS[1],
        access=AccessConfig(join="invite" if private else "open"),
        # a constant rate, since the schedule is the script's
        train=TrainConfig(
            sequence_length=1, batch_sequences=1, total_tokens=steps, learning_rate=rate, final_learning_rate=1.0
        ),
        averaging=AveragingConfig(
            adaptive=True,
            tokens_per_round=round_steps or usual_round_steps(steps),
            warm_steps=0,
        ),
    )


def stored_or_new_run(draft: RunConfig, states: Mapping[int, GlobalState], home: Home, peer_id: str) -> RunConfig:
    """The newest run with these settings in the home folder, or else a new one that starts from `states`. Initial
    weights are not compared, since a script without a seed draws others at each start."""
    assert draft.access is not None
    for run in saved_runs(home.path):
        access = run.access and dataclasses.replace(run.access, owner=None)
        is_same = run.loop and dataclasses.replace(run, nonce="", initial_digests=[], access=access) == draft
        if is_same and all_checkpoints(home.run_folder(run.run_id) / "checkpoints"):
            return run
    return dataclasses.replace(
        draft,
        nonce=secrets.token_hex(8),
        initial_digests=[state.digest for state in states.values()],
        access=dataclasses.replace(draft.access, owner=peer_id),
    )


def check_same_model(run: RunConfig, own: LoopConfig) -> None:
    """Raises ConfigError unless the run trains a model of these shapes."""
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

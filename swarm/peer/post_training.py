"""What a peer needs for a run that learns from preferences or rewards."""

import contextlib
import os
from collections.abc import Callable

import torch

from swarm.config import PeerConfig, RunConfig
from swarm.data.rewards.reward import Reward, RewardSource, reward_source
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.data.text.tokenizer import training_tokenizer
from swarm.errors import ConfigError
from swarm.events import Warning
from swarm.home.run_store import RunStore
from swarm.peer.data.training_text import vocabulary_of
from swarm.peer.join.first_part import plan_part


def describe_objective(run: RunConfig) -> str:
    """Describe the run's objective for the user; empty for a supervised run."""
    return run.objective.summary.format_map(vars(run.all_phases()[0]))


def find_reward(run: RunConfig, option: str | None) -> RewardSource | None:
    """The reward of a run; None if it has none. `option`: the value of --reward. Raises ConfigError."""
    phase = run.all_phases()[0]
    if phase.spec.samples_answers:
        return reward_source(phase, option)
    if option is not None:
        raise ConfigError("--reward does not apply to this run", why="its objective is not grpo", do="leave it out")
    return None


def prepare_reward(run: RunConfig, config: PeerConfig, store: RunStore, device: torch.device) -> RewardSource | None:
    """Find the reward of a peer that joins, before it downloads anything. A file that the user names is noted in the
    run's `store` for the next start. Raises SwarmError if this peer cannot sample or score answers."""
    note = store.reward
    source = find_reward(run, config.reward or note.read_path())
    if source is None:
        return None
    if not config.new_swarm:  # the starter's model is in memory already
        plan_part(run, config, device, statuses={}, peer_id="", store=store)
    if source.path is not None:
        with contextlib.closing(Reward(source)) as reward:
            reward.start()
        note.write(os.fsencode(f"{source.path}:{source.function}"))
    return source


def sampler_of(
    run: RunConfig,
    reward: RewardSource | None,
    base: str | None,
    emit: Callable[[Warning], None],
    swarm_tokens: Callable[[], int] = lambda: 0,
) -> RolloutSampler | None:
    """The sampler of answers, or None in a run without rewards. `base`: where this machine has the run's frozen
    model."""
    if reward is None:
        return None
    tokenizer = training_tokenizer(run, rows=vocabulary_of(run), base=base)
    return RolloutSampler(run, tokenizer, reward, warn=lambda text: emit(Warning(text)), swarm_tokens=swarm_tokens)

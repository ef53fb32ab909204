"""Checks a new length that the owner gives a run, and plans the short decay with which a run can end early."""

import math

from swarm.averaging.decisions.finality import total_tokens
from swarm.averaging.state.control import Changes
from swarm.config import RunConfig
from swarm.errors import ConfigError

DECAY_SHARE = 0.1
"""The length of the decay, as a share of the tokens that the run has trained"""
FEWEST_DECAY_ROUNDS = 4
"""Peers should average several times while the learning rate falls"""


def check_length(run: RunConfig, changes: Changes, length: int, *, tokens: int) -> None:
    """Raise ConfigError if a new `length` would end the run at once. `tokens`: the run's progress."""
    step = run.train.step_tokens if run.loop is None else 1
    if length == total_tokens(run, changes) or (length > tokens and length >= step):
        return
    raise ConfigError(
        f"a length of {length:,} tokens would end the run at once, for all peers",
        why=f"it has already trained {tokens:,}" if length <= tokens else f"one step has {step:,}",
        do="give the length of the whole run, where 50M means 50 million. To end it, use: swarm run stop",
    )


def decayed_length(run: RunConfig, changes: Changes, *, tokens: int) -> int:
    """The length at which the run ends after a short decay of its learning rate. A last phase that has not begun
    begins now, and has its share of that length. Raises ConfigError if the run cannot decay."""
    length = tokens + max(math.ceil(DECAY_SHARE * tokens), FEWEST_DECAY_ROUNDS * run.averaging.tokens_per_round)
    if not run.averaging.method.is_exact and untrained_sources(run, changes, tokens=tokens):
        length = max(length, tokens * run.train.total_tokens // sum(run.phase_lengths()[:-1]))
    if reason := _reason_against_decay(run, changes, tokens, length):
        raise ConfigError("this run cannot end with a short decay", why=reason, do="let it go on, or leave out --decay")
    return length


def untrained_sources(run: RunConfig, changes: Changes, *, tokens: int) -> list[str]:
    """The sources that only phases after `tokens` read."""
    phases = run.all_phases()[: changes.applied_to(run).phase_at(tokens - 1) + 1]
    return [name for name in run.sources if not any(name in phase.mixture for phase in phases)]


def _reason_against_decay(run: RunConfig, changes: Changes, tokens: int, length: int) -> str:
    if run.loop is not None:
        return "its training script sets the learning rate"
    if run.train.final_learning_rate >= 1:
        return "its learning rate is constant"
    if length >= total_tokens(run, changes):
        return "it reaches its planned end sooner"
    try:
        shortened = changes.model_copy(update={"total_tokens": length}).applied_to(run)
    except ConfigError as error:
        return error.summary
    if tokens <= shortened.train.warmup_tokens:
        return "its learning rate is still warming up"
    return ""

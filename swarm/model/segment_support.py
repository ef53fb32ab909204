"""Refuses prefixes for the models whose attention does not obey a mask.

These models would not fail. They would learn the wrong thing, since their tokens see other texts or the answers that
they are to predict. So their texts are computed separately (`support/unpacking.py`), and a run that needs prefixes
(prefix-LM, UL2) is refused before anything is built.
"""

from transformers import PreTrainedConfig

from swarm.config import RunConfig
from swarm.errors import ConfigError
from swarm.model.skeleton import skeleton_from_config
from swarm.model.structure import longest_packed_row


def check_objectives(run: RunConfig, config: PreTrainedConfig) -> None:
    """Raise ConfigError if a phase of the run needs prefixes, and a model of this config cannot compute them."""
    if any(phase.spec.has_prefix for phase in run.phases):
        check_segments(config, sequence_length=run.train.sequence_length)


def check_segments(config: PreTrainedConfig, *, sequence_length: int) -> None:
    """Raise ConfigError if a model of this config would not compute a row with prefixes as its mask says."""
    longest = longest_packed_row(skeleton_from_config(config).model)
    if longest == 0:
        raise ConfigError(
            f"model_type {config.model_type!r} cannot learn from prefixes",
            why="it ignores custom attention masks, or has a recurrent state",
            do="use the objective causal or answers, or a model such as gptj, gpt_neox, llama or qwen3"
            " (docs/reference/model-families.md)",
        )
    if longest is not None and longest < sequence_length:
        raise ConfigError(
            f"the model's sliding window has {longest} tokens, and sequences have {sequence_length}",
            why="a prefix mask would replace that window",
            do=f"set train.sequence_length to {longest} or less",
        )

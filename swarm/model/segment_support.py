"""Determines which models can separate the texts of a row with a mask, and which support bidirectional prefixes.

Other models would not fail. They would learn the wrong thing, since their tokens see other texts or the answers that
they are to predict. So their texts are computed separately (`support/unpacking.py`), and a run that needs prefixes
(prefix-LM, UL2) is refused before anything is built.
"""

from __future__ import annotations

from typing import Any

from transformers import PreTrainedConfig

from swarm.config import RunConfig
from swarm.errors import ConfigError
from swarm.model.structure import structure_of

ATTENTION = {"full_attention", "sliding_attention", "chunked_attention"}
"""Layer types that obey a mask. Others (convolutions, state-space layers) carry a state along the row."""


def longest_packed_row(model: Any) -> int | None:
    """The longest row whose segments a mask can separate, for a model or a config. None: no limit; 0: a mask cannot
    separate them."""
    text = (model if isinstance(model, PreTrainedConfig) else model.config).get_text_config()
    kinds = set(getattr(text, "layer_types", None) or ())
    if kinds - ATTENTION or not structure_of(model).obeys_masks:
        return 0
    return _attention_window(text, kinds) or None


def check_objectives(run: RunConfig, config: PreTrainedConfig) -> None:
    """Raises ConfigError if a phase of the run needs prefixes, and a model of this config cannot compute them."""
    if any(phase.spec.has_prefix for phase in run.phases):
        check_segments(config, sequence_length=run.train.sequence_length)


def check_segments(config: PreTrainedConfig, *, sequence_length: int) -> None:
    """Raises ConfigError if a model of this config would not compute a row with prefixes as its mask says."""
    longest = longest_packed_row(config)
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


def _attention_window(text: PreTrainedConfig, kinds: set[str]) -> int:
    """The smallest attention window of any layer, in tokens; 0 if there is no window."""
    if kinds == {"full_attention"} or not getattr(text, "use_sliding_window", True):
        return 0
    found = [getattr(text, name, None) for name in ("sliding_window", "attention_chunk_size")]
    return min((size for size in found if isinstance(size, int) and size), default=0)

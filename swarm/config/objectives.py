"""One record for each training objective. Checks, batches, the loss, validation and scores follow from it.

docs/contributing.md explains how to add one.
"""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class ObjectiveSpec:
    loss: str = "CrossEntropyLoss"
    """A class in model/objectives/training_loss.py. It is given by name because configs must load without torch"""
    row_format: Literal["pairs", "prompts"] | None = None
    """The format that all sources must have. It selects the example maker and the metric: the ranking of pairs, the
    reward of answers to prompts, or otherwise the cross-entropy"""
    keys: tuple[str, ...] = ()
    """The keys of `PhaseConfig` that apply only to objectives that list them"""
    needs_reference: bool = False
    """Whether the loss compares the model with its base, which requires adapters"""
    has_prefix: bool = False
    """Whether the tokens of a prompt attend to each other in both directions"""
    has_sentinels: bool = False
    """Whether examples contain UL2's mode and sentinel tokens"""
    rate_factor: float = 1.0
    """The default learning rate, relative to that of supervised training"""
    summary: str = ""
    """Shown when a peer starts. Keys of the phase in braces are filled in"""

    @property
    def is_supervised(self) -> bool:
        return self.row_format is None

    @property
    def compares_pairs(self) -> bool:
        return self.row_format == "pairs"

    @property
    def samples_answers(self) -> bool:
        return self.row_format == "prompts"


OBJECTIVE_SPECS = {
    "causal": ObjectiveSpec(),
    "answers": ObjectiveSpec(),
    "prefix": ObjectiveSpec(has_prefix=True),
    "ul2": ObjectiveSpec(has_prefix=True, has_sentinels=True),
    "ul2r": ObjectiveSpec(has_prefix=True, has_sentinels=True),
    "dpo": ObjectiveSpec(
        loss="DpoLoss",
        row_format="pairs",
        keys=("beta",),
        needs_reference=True,
        rate_factor=0.1,
        summary="trains on preferences (DPO): chosen answers become more likely than rejected ones",
    ),
    "grpo": ObjectiveSpec(
        loss="PolicyGradientLoss",
        row_format="prompts",
        keys=("reward", "reward_digest", "group_size", "max_answer_tokens"),
        rate_factor=0.25,
        summary="trains on the reward {reward} (GRPO): {group_size} sampled answers per prompt, of up to "
        "{max_answer_tokens} tokens",
    ),
}

"""Finds the plan of an earlier start that a new experiment keeps.

A plan comes from a measurement of the machine, which never gives the same result twice. Two runs that differ in an
option such as `--lr` can be compared only if they have the same size and length.
"""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from swarm.config import PeerConfig, RunConfig, load_run
from swarm.launch.chosen_text import ChosenText
from swarm.launch.overrides import config_settings, given_settings
from swarm.launch.run_files import RunFile, list_run_files, options_of
from swarm.units import format_count

_PLANNED_BY = (
    "model", "data", "subset", "split", "duration", "friends", "expected_upload", "size", "epochs", "recipe",
)  # fmt: skip
_LENGTH = "train.total_tokens"


@dataclass(frozen=True)
class EarlierPlan:
    file: RunFile
    run: RunConfig
    model_settings: dict[str, Any]
    """The keys of the model's config that its command has set"""

    def with_length(self, config: PeerConfig) -> PeerConfig:
        """The command with this plan's tokens in place of its duration."""
        return replace(config, duration=None, set=[*config.set, f"{_LENGTH}={self.run.train.total_tokens}"])

    def __str__(self) -> str:
        tokens = format_count(self.run.train.total_tokens)
        return f"the size and the {tokens} tokens of {self.file} are kept, so that the runs can be compared"


def earlier_plan(config: PeerConfig, text: ChosenText) -> EarlierPlan | None:
    """The newest plan in the home folder for the same text, time and friends. None for a command without a duration."""
    if not config.duration:
        return None
    options = options_of(config, text)
    for file in reversed(list_run_files(Path(config.home).expanduser().absolute(), text.name)):
        if file.inputs is None or file.is_edited:
            continue
        earlier = file.inputs.options
        if all(getattr(options, key) == getattr(earlier, key) for key in _PLANNED_BY) and not file.has_other_text(text):
            return EarlierPlan(file, load_run(file.path), config_settings(given_settings(earlier)))
    return None

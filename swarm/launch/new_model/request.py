"""Checks a command that asks for a new model or a recipe. It imports no large library, so that advice is quick."""

from pathlib import Path

from swarm.config import PeerConfig
from swarm.errors import ConfigError
from swarm.launch.chosen_text import ChosenText
from swarm.launch.overrides import given_settings
from swarm.units import format_bytes

NEW = "new"
FEWEST_TEXT_BYTES = 200_000
FINE_TUNE = "swarm start HuggingFaceTB/SmolLM2-135M DATA"
_NOT_FOR_RECIPES = ("lora", "reward", "epochs", "size", "chat", "prompt_field", "column", "system_prompt")
_UNCOMPRESSED = (".txt", ".md", ".json", ".jsonl", ".csv", ".tsv")


def is_model_folder(folder: Path) -> bool:
    """Whether it holds a model or an adapter."""
    return any((folder / name).is_file() for name in ("config.json", "adapter_config.json"))


def is_new_model(model: str | None) -> bool:
    """A model folder that is named `new` keeps its meaning."""
    return model == NEW and not is_model_folder(Path(NEW))


def check_request(config: PeerConfig, text: ChosenText) -> None:
    """Raise ConfigError for options that do not suit the command's model, and for too little text."""
    if config.recipe:
        _check_recipe(config)
        return
    if config.tasks:
        raise ConfigError("--tasks needs --recipe", why="it replaces a recipe's sources", do="add --recipe gpt-jt")
    if config.recipe_form:
        raise ConfigError("--recipe-form needs --recipe", do="add --recipe gpt-jt")
    if not is_new_model(config.model):
        _refuse_plan_options(config)
        return
    if config.lora or config.reward:
        raise ConfigError(
            f"{'--lora' if config.lora else '--reward'} needs a pretrained model",
            why="a new model starts from random weights",
            do="leave it out, and use it to fine-tune the export afterwards",
        )
    has_length = _check_length(config)
    if not (config.size or has_length):
        raise ConfigError(
            "a new model needs a duration or a size",
            why="the best size depends on the time that you have",
            do="add --duration 8h, or --size 30M. With --check, you see the plan and nothing starts",
        )
    if text.paths and all(path.suffix.lower() in _UNCOMPRESSED for path in text.paths):
        check_enough_text(config, text.num_bytes)


def check_enough_text(config: PeerConfig, num_bytes: int) -> None:
    """Raise ConfigError if the text is too small for a new model, unless the user has chosen the size."""
    if num_bytes < FEWEST_TEXT_BYTES and not config.size:
        raise ConfigError(
            f"{format_bytes(num_bytes)} of text is too little for a new model",
            why=f"even the smallest needs {format_bytes(FEWEST_TEXT_BYTES)}, and sentences take many megabytes",
            do=f"add text, or fine-tune a model that knows the language already: {FINE_TUNE}",
        )


def _check_length(config: PeerConfig) -> bool:
    """Whether the command sets a duration or a number of tokens."""
    has_length = "train.total_tokens" in given_settings(config)
    if config.duration and has_length:
        raise ConfigError("--duration and total_tokens both set the length of the run", do="leave out one of the two")
    if config.friends and not config.duration:
        raise ConfigError("--friends needs --duration", why="it only serves to plan the time", do="add --duration 8h")
    return has_length or bool(config.duration)


def _check_recipe(config: PeerConfig) -> None:
    if is_new_model(config.model) or config.from_scratch:
        raise ConfigError("--recipe needs a pretrained model", do="pretrain one first, and name its export")
    refused = [f"--{key.replace('_', '-')}" for key in _NOT_FOR_RECIPES if getattr(config, key)]
    refused += [f"--set {key}" for key in given_settings(config) if key.startswith("phases.")]
    if refused:
        raise ConfigError(
            f"{refused[0]} cannot be used together with --recipe",
            why="the recipe trains all weights on plain text and tasks, in phases of its own",
            do="leave it out, or edit the run file that this command writes without it",
        )
    if not _check_length(config):
        raise ConfigError(
            "--recipe needs a duration or a length",
            why="the phases follow from it",
            do="add --duration 3d, or --set total_tokens=100M. With --check, you see the plan and nothing starts",
        )


def _refuse_plan_options(config: PeerConfig) -> None:
    for key in ("duration", "size", "friends"):
        if getattr(config, key) is None:
            continue
        what = f"--{key} is only for a new model"
        if config.model == NEW:
            raise ConfigError(what, why=f"here, {NEW} is a folder with a model", do="rename that folder")
        do = "use swarm start new DATA. For this model, --epochs sets the length, and --check shows the time"
        raise ConfigError(what, why=f"{config.model} has its size already", do=do)

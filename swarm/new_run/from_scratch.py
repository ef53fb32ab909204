"""`--from-scratch`: a run takes the architecture and the tokenizer of a model, but none of its weights."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from huggingface_hub import hf_hub_download

from swarm.config import ModelConfig, RunConfig
from swarm.config.formats import rules_of_format
from swarm.data.text.tokenizer import load_tokenizer
from swarm.data.text.tokenizer_files import read_tokenizer_files
from swarm.errors import ConfigError
from swarm.model.architecture import hub_error, is_folder, read_config
from swarm.new_run.overrides import config_settings
from swarm.new_run.pretraining_config import fit_for_pretraining, with_context


def with_random_weights(run: RunConfig, given: Mapping[str, Any] | None = None) -> RunConfig:
    """Replace `model.source` by its config, so that the weights are drawn from the run's seed. `given`: the user's
    settings, by key. Raises SwarmError."""
    source = str(run.model.source)
    folder = Path(source).expanduser()
    has_own_tokenizer = run.tokenizer == source
    if not is_folder(source):
        try:
            folder = Path(hf_hub_download(source, "config.json", revision=run.model.revision)).parent
        except (OSError, ValueError) as error:
            raise hub_error(source, error) from None
        if has_own_tokenizer and not run.tokenizer_revision:
            run = replace(run, tokenizer_revision=folder.name)  # the cache names the folder after the commit
    elif has_own_tokenizer and read_tokenizer_files(source).keys() <= {"config.json", "generation_config.json"}:
        raise ConfigError(
            f"there is no tokenizer in {source}",
            why="--from-scratch takes the architecture and the tokenizer from that folder",
            do="add --set tokenizer=bytes, or name a folder or a hub id in place of bytes. To have a tokenizer "
            "trained: swarm start new DATA --duration 8h",
        )
    config = fit_for_pretraining(read_config(folder), load_tokenizer(run), config_settings(given or {}))
    return replace(run, model=ModelConfig(config=config, from_scratch=rules_of_format(run.format).marks_new_models))


def with_trained_context(run: RunConfig, given: Mapping[str, Any]) -> RunConfig:
    """The run with a model that declares only the positions that its rows train."""
    assert run.model.config is not None
    config = with_context(run.model.config, run.train.sequence_length, config_settings(given))
    return replace(run, model=replace(run.model, config=config))

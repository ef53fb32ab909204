"""`--from-scratch`: a run takes the architecture and the tokenizer of a model, but none of its weights."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from huggingface_hub import hf_hub_download

from swarm.config import ModelConfig, RunConfig
from swarm.model.architecture import hub_error, is_folder, read_config
from swarm.model.model_builder import NOISE


def with_random_weights(run: RunConfig) -> RunConfig:
    """Replace `model.source` by its config, so that the weights are drawn from the run's seed. Raises SwarmError."""
    source = str(run.model.source)
    folder = Path(source).expanduser()
    if not is_folder(source):
        try:
            folder = Path(hf_hub_download(source, "config.json", revision=run.model.revision)).parent
        except (OSError, ValueError) as error:
            raise hub_error(source, error) from None
        if run.tokenizer == source and not run.tokenizer_revision:
            run = replace(run, tokenizer_revision=folder.name)  # the cache names the folder after the commit
    config = {key: value for key, value in read_config(folder).items() if key not in (*NOISE, "quantization_config")}
    return replace(run, model=ModelConfig(config=config | {"tie_word_embeddings": False}))

"""What a new friend needs before they can train: how long it takes, and the download ahead of a run's start."""

import contextlib
import json
import re
from pathlib import Path

lazy from huggingface_hub import try_to_load_from_cache

from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.errors import ConfigError
from swarm.home.control_socket import status_in_run
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.host.hardware.disk_use import folder_bytes
from swarm.host.program import print_stderr, quiet_libraries
from swarm.host.system import shell_word
from swarm.store.inputs import model_paths
from swarm.units import format_bytes, format_time_left, printable
lazy from swarm.plan.saturation import is_saturated

INSTALLATION_BYTES = 3_000_000_000
"""Assumed download of an installation with the CUDA build of torch"""
DOWNLOAD_MBIT_PER_S = 100
LATE_SHARE = 0.5
"""A friend who needs more than this share of the time left shortens the run by a quarter at best"""


def check_hub_id(model: str) -> None:
    """Raise ConfigError unless friends can download a model by this name."""
    if not re.fullmatch(r"(\w[\w.-]*/)?\w[\w.-]*", model, re.ASCII) or Path(model).exists():
        raise ConfigError(
            f"--prepare needs a model on the Hugging Face hub, not {printable(model)!r}",
            why="a model from a folder is sent by the run's peers, after the start",
            do="give an id such as HuggingFaceTB/SmolLM2-135M-Instruct",
        )


def download_model(model: str) -> None:
    """Put the model's config, tokenizer and weights into the Hugging Face cache. Raises SwarmError."""
    check_hub_id(model)
    print_stderr(f"Downloading {model} ...")
    quiet_libraries(False)
    from swarm.data.text.tokenizer import load_tokenizer  # only now, since torch reads these variables
    from swarm.model.architecture import architecture
    from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, download_weights

    run = RunConfig("prepare", ModelConfig(source=model), DataConfig(stdlib=True), tokenizer=model)
    architecture(run)
    load_tokenizer(run)
    download_weights(model)
    checkpoint = SafetensorsCheckpoint(model)  # reports the errors that `download_weights` leaves to its callers
    checkpoint.download()
    with contextlib.ExitStack() as files:
        for name in set(checkpoint.file_of.values()):
            checkpoint.open(name, files)
    print_stderr("This computer is ready. Run your invitation when it arrives.")


def arrival_note(home: Home, run: RunConfig) -> str:
    """Says that the run has enough peers, or compares a new friend's downloads with the time that it has left. Empty
    if that time is unknown."""
    status = status_in_run(home.path, run.run_id)
    left_s = (status.get("progress") or {}).get("seconds_left")
    if not left_s or run.loop is not None:
        return ""
    if is_saturated(run, status):
        return "Another friend would not end this run sooner: the length of its rounds limits it now."
    size = INSTALLATION_BYTES + _model_bytes(home, run)
    needed_s = 8 * size / (DOWNLOAD_MBIT_PER_S * 1e6)
    note = (
        f"The run has about {format_time_left(left_s)} left. A new friend with a GPU needs at least "
        f"{format_time_left(needed_s)} to install and download {format_bytes(size)} at {DOWNLOAD_MBIT_PER_S} Mbit/s."
    )
    if needed_s < LATE_SHARE * left_s:
        return note
    if run.model.source is None:
        return f"{note} Next time, ask friends to install swarm before you start."
    return f"{note} Next time, before you start: swarm invite --prepare {shell_word(printable(run.model.source))}"


def _model_bytes(home: Home, run: RunConfig) -> int:
    """The size of the initial weights, as far as this machine's files tell."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        if run.model.source is None:
            return folder_bytes(model_paths(RunStore.of(home.path, run.run_id)))
        whole, index = (
            try_to_load_from_cache(run.model.source, name, revision=run.model.revision)
            for name in ("model.safetensors", "model.safetensors.index.json")
        )
        if isinstance(whole, str):
            return Path(whole).stat().st_size
        if isinstance(index, str):
            return int(json.loads(Path(index).read_bytes())["metadata"]["total_size"])
    return 0

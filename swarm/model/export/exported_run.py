"""Finds the run that an exported model came from. Its last objective determines how the model reads a prompt."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from huggingface_hub import hf_hub_download, try_to_load_from_cache

from swarm.config import RunConfig, run_from_json
from swarm.errors import SwarmError
from swarm.model.export.hf_folder import RUN_FILE


def run_of_export(folder: Path) -> RunConfig | None:
    """The run config beside an exported model; None if there is none. Raises ConfigError."""
    file = folder / RUN_FILE
    return run_from_json(file.read_bytes()) if file.is_file() else None


def run_of_model(
    source: str, revision: str | None = None, warn: Callable[[str], object] = lambda text: None
) -> RunConfig | None:
    """The same for any folder or hub id. Another program may have written a file of that name, so one that cannot be
    read is no error."""
    folder = Path(source).expanduser()
    try:
        if not folder.is_dir():
            if not isinstance(try_to_load_from_cache(source, RUN_FILE, revision=revision), str | None):
                return None  # the cache has recorded that there is no such file
            folder = Path(hf_hub_download(source, RUN_FILE, revision=revision)).parent
        return run_of_export(folder)
    except SwarmError as error:
        warn(f"cannot read {RUN_FILE} of {source}, so the model is assumed to be causal: {error.summary}")
    except (OSError, ValueError):
        pass
    return None

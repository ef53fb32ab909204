"""Turns a hub model into a model folder for `--share-model`.

Peers send each other everything that a run from a folder needs (peer/join/model_sharing.py), so the friends in such
a run never ask the hub. The folder consists of hard links into the hub's cache where the file system allows it.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from huggingface_hub import hf_hub_download
from huggingface_hub.errors import RemoteEntryNotFoundError

from swarm.data.templates.template_files import hub_template_files
from swarm.data.text.tokenizer_files import TOKENIZER_FILES
from swarm.errors import ConfigError
from swarm.export.hf_folder import MARKER, RUN_FILE, new_folder
from swarm.export.provenance import CARD_FILE
from swarm.home.saved_run import DISPOSABLE_MARKER
from swarm.launch.chosen_text import with_tilde
from swarm.launch.from_adapter import MERGED_MODELS
from swarm.model.architecture import hub_error, is_folder
from swarm.model.support.extras import PROCESSOR_FILES
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, download_weights
from swarm.model.weights.weight_files import INDEX, ONE


def shared_model_folder(
    source: str, revision: str | None, home: Path, say: Callable[[str], object], *, with_weights: bool = True
) -> str:
    """The folder with this revision of the hub model `source`; `source` itself if it is a folder. Raises SwarmError."""
    if is_folder(source):
        return source
    config = _download(source, "config.json", revision)
    if config is None:
        raise ConfigError(f"there is no model in {source}", why="it has no config.json", do="check the id")
    commit = config.parent.name
    version = f"hub-{commit[:12]}" + ("" if with_weights else "-config")
    folder = home.expanduser().absolute() / MERGED_MODELS / version / source.rpartition("/")[2]
    say(f"everyone you invite receives a copy of {source}: check that its licence allows that")
    if not (folder / MARKER).is_file():
        weights = []
        if with_weights:
            download_weights(source, revision=commit)
            weights = sorted(set(SafetensorsCheckpoint(source, revision=commit).file_of.values()))
        names = [*TOKENIZER_FILES, *PROCESSOR_FILES, *([] if weights in ([], [ONE]) else [INDEX]), *weights]
        names += [CARD_FILE, RUN_FILE, *hub_template_files(source, commit)]
        files = {name: path for name in names if (path := _download(source, name, commit)) is not None}
        if missing := [name for name in weights if name not in files]:
            raise ConfigError(f"cannot load the weights of {source}", why=f"{missing[0]} is in its index, but missing")
        with new_folder(folder) as fresh:
            (fresh / DISPOSABLE_MARKER).touch()
            for name, path in files.items():
                (fresh / name).parent.mkdir(exist_ok=True)
                _link_or_copy(path.resolve(), fresh / name)
    return with_tilde(str(folder))


def _download(source: str, name: str, revision: str | None) -> Path | None:
    """None if the model has no such file."""
    try:
        return Path(hf_hub_download(source, name, revision=revision))
    except RemoteEntryNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise hub_error(source, error) from None


def _link_or_copy(file: Path, target: Path) -> None:
    try:
        os.link(file, target)
    except OSError:  # the cache is on another file system
        shutil.copyfile(file, target)

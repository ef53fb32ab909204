"""Records the run that an exported model came from, and finds it again.

An export has the run's config without local folders, and its id. Through the id, the home folder of a peer gives the
text and the base. The config's last objective determines how the model reads a prompt.
"""

import contextlib
import re
from collections.abc import Callable
from pathlib import Path

from huggingface_hub import hf_hub_download, try_to_load_from_cache

from swarm.config import RunConfig, canonical_json, run_from_json
from swarm.config.local_paths import without_folders
from swarm.errors import NewerFormat, SwarmError
from swarm.export.hf_folder import RUN_FILE
from swarm.home.run_store import RunStore

RUN_ID_FILE = "run-id.txt"


def public_config(run: RunConfig) -> bytes:
    """The run's own JSON, unless that names folders."""
    stored = run_from_json(canonical_json(run))
    hidden = without_folders(stored)
    return canonical_json(stored if hidden == stored else hidden)


def run_files(run: RunConfig) -> dict[str, bytes]:
    """Name -> content of the files in which an export records its run."""
    return {RUN_FILE: public_config(run), RUN_ID_FILE: f"{run.run_id}\n".encode()}


def run_of_export(folder: Path) -> RunConfig | None:
    """The run config beside an exported model; None if there is none. Raises ConfigError."""
    file = folder / RUN_FILE
    return run_from_json(file.read_bytes()) if file.is_file() else None


def run_id_of_export(folder: Path) -> str | None:
    """The id of an export's run, or None if the folder records no run that can be read."""
    with contextlib.suppress(OSError, ValueError):
        if re.fullmatch("[a-z0-9-]{1,60}", run_id := (folder / RUN_ID_FILE).read_text("ascii").strip()):
            return run_id
    with contextlib.suppress(OSError, SwarmError):
        if run := run_of_export(folder):
            return run.run_id
    return None


def store_of_export(folder: Path, home: Path) -> RunStore | None:
    """The folder of the export's run, if the home folder has it."""
    run_id = run_id_of_export(folder)
    store = RunStore.of(home.expanduser(), run_id) if run_id else None
    return store if store is not None and store.config.exists() else None


def run_of_model(
    source: str, revision: str | None = None, warn: Callable[[str], object] = lambda text: None
) -> RunConfig | None:
    """The run of any folder or hub id, as `run_of_export` reads it. Another program may have written a file of that
    name, so one that cannot be read is no error. Raises NewerFormat, since the model may then need a mask that is
    unknown here."""
    folder = Path(source).expanduser()
    try:
        if not folder.is_dir():
            if not isinstance(try_to_load_from_cache(source, RUN_FILE, revision=revision), str | None):
                return None  # the cache has recorded that there is no such file
            folder = Path(hf_hub_download(source, RUN_FILE, revision=revision)).parent
        return run_of_export(folder)
    except NewerFormat:
        raise
    except SwarmError as error:
        warn(f"cannot read {RUN_FILE} of {source}, so the model is assumed to be causal: {error.summary}")
    except OSError, ValueError:
        pass
    return None

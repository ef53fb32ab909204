"""The objects that a run never changes. Its config lists their digests, so they last as long as the run.

    base-DIGEST.safetensors     a fragment of the frozen base
    extras-DIGEST.safetensors   the tensors that are not trained (model/support/extras.py)
    tokenizer-DIGEST/           the tokenizer's files
    text-DIGEST/                the shared text (data/shared/chunk_store.py)

Code that takes the folder of a model also takes the folder of a run's objects, in which it finds the first three.
"""

from pathlib import Path

from swarm.config import RunConfig
from swarm.home.run_store import RunStore

EXTRAS_NAME = "extras.safetensors"


def is_received(folder: str | None) -> bool:
    """Whether the folder of a model is that of a run's objects."""
    if folder is None or Path(folder).name != RunStore.objects.name:
        return False
    return not Path(folder, "config.json").expanduser().exists()


def base_name(fragment: int) -> str:
    """What a mailbox calls that file, as did the folders of earlier releases."""
    return f"base-{fragment:03d}.safetensors"


def base_file(objects: Path, run: RunConfig, fragment: int) -> Path:
    return _find(objects, run, RunStore.received / base_name(fragment))


def extras_file(objects: Path, run: RunConfig) -> Path:
    return _find(objects, run, RunStore.received / EXTRAS_NAME)


def tokenizer_object(objects: Path, run: RunConfig) -> Path:
    return _find(objects, run, RunStore.received)


def text_folder(store: RunStore, run: RunConfig) -> Path:
    return _find(store.objects, run, RunStore.shared_text)


def settings_folder(model: str, run: RunConfig) -> Path:
    """Where the folder of a model has the files of its tokenizer and its generation settings."""
    folder = Path(model).expanduser()
    return found if is_received(model) and (found := tokenizer_object(folder, run)).is_dir() else folder


def model_paths(store: RunStore) -> list[Path]:
    """All that is here of the run's model, including unfinished downloads."""
    patterns = "*base-*", "*extras-*", "tokenizer-*"
    return [store.received, *(path for pattern in patterns for path in store.objects.glob(pattern))]


def text_paths(store: RunStore) -> list[Path]:
    return [store.shared_text, *store.objects.glob("text-*")]


def object_names(run: RunConfig) -> dict[Path, str]:
    """The names of the run's objects, by their paths in its folder up to format 9. A folder follows the files that it
    had."""
    bases = {RunStore.received / base_name(i): f"base-{one}.safetensors" for i, one in enumerate(run.base_digests)}
    return bases | {
        RunStore.received / EXTRAS_NAME: f"extras-{run.extras_digest}.safetensors",
        RunStore.received: f"tokenizer-{run.tokenizer_digest}",
        RunStore.shared_text: f"text-{run.text_digest}",
    }


def _find(objects: Path, run: RunConfig, earlier: Path) -> Path:
    """A run that has not been migrated has the object at its `earlier` path."""
    old = objects.parent / earlier
    new = objects / object_names(run)[earlier]
    return old if old.exists() and not new.exists() else new

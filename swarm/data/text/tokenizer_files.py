"""The files that a tokenizer is made of, and the digest by which a run config names them.

Two peers with different tokenizers would train one model on two meanings of each token, and nothing would show it.
"""

import contextlib
import hashlib
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import httpx2
from huggingface_hub import hf_hub_download, try_to_load_from_cache
from huggingface_hub.errors import HFValidationError

from swarm.config import RunConfig
from swarm.data.templates.template_files import (
    PROCESSOR_TEMPLATE,
    TEMPLATES_FILE,
    folder_templates,
    pack_templates,
    processor_templates,
)
from swarm.errors import ConfigError
from swarm.host.files import atomic_write
from swarm.host.remote_paths import is_local_folder
from swarm.store.inputs import settings_folder

VOCABULARY_FILES = (
    "tokenizer.model",
    "spiece.model",
    "sentencepiece.bpe.model",
    "vocab.json",
    "merges.txt",
    "vocab.txt",
)
MODEL_FILES = ("generation_config.json", "config.json")
"""These belong to the model, but name the stop tokens and the tokenizer's class."""
TOKENIZER_FILES = (
    "tokenizer.json",
    *VOCABULARY_FILES,
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    TEMPLATES_FILE,
    *MODEL_FILES,
)


def read_tokenizer_files(source: str, revision: str = "") -> dict[str, bytes]:
    """Map file names to their content, for a folder or for a hub id whose tokenizer is cached. For a hub id only the
    vocabulary and a processor's template are included, so that a run survives changes to the settings there.

    Raises OSError and ConfigError."""
    is_folder = Path(source).expanduser().is_dir()
    names = TOKENIZER_FILES if is_folder else ("tokenizer.json", *VOCABULARY_FILES)
    files = {name: content for name in names if (content := _read(source, revision, name)) is not None}
    templates = further_templates(source, revision)
    if not is_folder:
        return _vocabulary(files) | ({TEMPLATES_FILE: pack_templates(templates)} if files and templates else {})
    # also without further templates, so that the digest says that there are none
    return files | {TEMPLATES_FILE: pack_templates(templates)} if files.keys() - MODEL_FILES else files


def further_templates(source: str, revision: str = "") -> dict[str, str]:
    """The chat templates that a tokenizer's own files lack. transformers itself gets the named ones of a hub id."""
    folder = Path(source).expanduser()
    read = partial(_read, source, revision)
    return folder_templates(folder, read) if folder.is_dir() else processor_templates(read)


def fetch_templates(source: str, revision: str = "") -> dict[str, str]:
    """`further_templates` for a tokenizer that has no template, and may be from the hub."""
    cache_export_files(source, revision, has_template=False)
    return further_templates(source, revision)


def keep_processor_templates(source: str, folder: Path) -> None:
    """Give a tokenizer that was saved to `folder` the templates that only the processor of its `source` has. They get
    a file of their own, so that a stored run still finds its tokenizer there. Raises SwarmError."""
    with contextlib.suppress(HFValidationError):  # it was made in memory, or its folder is gone
        if source and (templates := fetch_templates(source)):
            atomic_write(folder / TEMPLATES_FILE, pack_templates(templates))


def _read(source: str, revision: str, name: str) -> bytes | None:
    if (folder := Path(source).expanduser()).is_dir():
        return (folder / name).read_bytes() if (folder / name).is_file() else None
    path = try_to_load_from_cache(source, name, revision=revision or None)
    return Path(path).read_bytes() if isinstance(path, str) else None


def _vocabulary(files: Mapping[str, bytes]) -> dict[str, bytes]:
    return dict(list(files.items())[:1])


def cache_export_files(source: str, revision: str, *, has_template: bool) -> None:
    """Download the small files that transformers leaves out, so that an export will need no hub. It asks again if
    this fails. `has_template`: the tokenizer has a chat template of its own."""
    if Path(source).is_dir():
        return
    # without tokenizer.json, another vocabulary file could change the result of `read_tokenizer_files`
    has_json = isinstance(try_to_load_from_cache(source, "tokenizer.json", revision=revision or None), str)
    names = ["generation_config.json", *(VOCABULARY_FILES if has_json else ())]
    for name in names if has_template else [*names, PROCESSOR_TEMPLATE]:
        if try_to_load_from_cache(source, name, revision=revision or None) is None:
            with contextlib.suppress(OSError, ValueError, httpx2.HTTPError):
                hf_hub_download(source, name, revision=revision or None)


def files_digest(files: Mapping[str, bytes]) -> str:
    digest = hashlib.sha256()
    for name, content in sorted(files.items()):
        digest.update(f"{name} {len(content)}\0".encode() + content)
    return digest.hexdigest()[:32]


def tokenizer_folder(run: RunConfig, base: str | None) -> Path | None:
    """The folder of this machine that has the run's tokenizer: the one that the run names, or else `base`, where this
    machine has the run's model."""
    for folder in (settings_folder(name, run) for name in (run.tokenizer, base) if name is not None):
        if is_local_folder(folder) and has_tokenizer_of(run, str(folder)):
            return folder
    return None


def has_tokenizer_of(run: RunConfig, source: str) -> bool:
    return not run.tokenizer_digest or covered_files(run, source) is not None


def covered_files(run: RunConfig, source: str) -> dict[str, bytes] | None:
    """Those files of `source` that have the run's digest; None if it has another tokenizer. In a copy of a hub model,
    the digest covers only the vocabulary, and that of a stored run may leave out the further templates."""
    try:
        files = read_tokenizer_files(source, run.tokenizer_revision)
    except OSError, ConfigError:
        return None
    templates = {TEMPLATES_FILE: files.pop(TEMPLATES_FILE)} if TEMPLATES_FILE in files else {}
    choices = (part | more for part in (files, _vocabulary(files)) for more in (templates, {}))
    return next((choice for choice in choices if files_digest(choice) == run.tokenizer_digest), None)


def needs_owner_templates(run: RunConfig, source: str) -> bool:
    """Whether it is a stored run from a folder whose digest says nothing of further templates."""
    has_owner = run.access is not None and run.access.owner is not None
    return run.shares_tokenizer and has_owner and TEMPLATES_FILE not in (covered_files(run, source) or [TEMPLATES_FILE])

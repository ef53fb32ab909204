"""The files that a tokenizer is made of, and the digest by which a run config names them.

Two peers with different tokenizers would train one model on two meanings of each token, and nothing would show it.
"""

import contextlib
import hashlib
from collections.abc import Mapping
from pathlib import Path

import httpx2
from huggingface_hub import hf_hub_download, try_to_load_from_cache

from swarm.config import RunConfig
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
TOKENIZER_FILES = (
    "tokenizer.json",
    *VOCABULARY_FILES,
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "generation_config.json",
    "config.json",
)
"""The last two belong to the model, but name the stop tokens and the tokenizer's class."""


def read_tokenizer_files(source: str, revision: str = "") -> dict[str, bytes]:
    """Map file names to their content, for a folder or for a hub id whose tokenizer is cached. For a hub id only the
    vocabulary is included, so that a run survives changes to the settings there."""
    folder = Path(source).expanduser()
    if folder.is_dir():
        return {name: (folder / name).read_bytes() for name in TOKENIZER_FILES if (folder / name).is_file()}
    for name in ("tokenizer.json", *VOCABULARY_FILES):
        if isinstance(path := try_to_load_from_cache(source, name, revision=revision or None), str):
            return {name: Path(path).read_bytes()}
    return {}


def cache_export_files(source: str, revision: str) -> None:
    """Download the small files that only an export copies, so that it will need no hub. It asks again if this fails."""
    if Path(source).is_dir():
        return
    # without tokenizer.json, another vocabulary file could change the result of `read_tokenizer_files`
    has_json = isinstance(try_to_load_from_cache(source, "tokenizer.json", revision=revision or None), str)
    for name in ("generation_config.json", *(VOCABULARY_FILES if has_json else ())):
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
    try:
        files = read_tokenizer_files(source, run.tokenizer_revision) if run.tokenizer_digest else {}
    except OSError:
        return False
    vocabulary = dict(list(files.items())[:1])  # all that the digest covers in a copy of a hub model
    return not run.tokenizer_digest or run.tokenizer_digest in (files_digest(files), files_digest(vocabulary))

"""Writes a trained model as a plain Hugging Face folder, which can be used without swarm.

The files are written to a temporary folder, which is then renamed. So a crash or a full disk never leaves half a model
under the final name. An earlier export is replaced; other files are not touched.
"""

import contextlib
import copy
import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import psutil
import torch
from transformers import AddedToken, PreTrainedModel, PreTrainedTokenizerBase

from swarm.errors import ConfigError, HomeError
from swarm.export import export_settings
from swarm.export.plain_weights import NO_EXTRAS, PlainWeights
from swarm.home.run_store import RunStore
from swarm.host.files import remove_folder, replace_path, sync_folder
from swarm.model.support.extras import Extras

MARKER = ".swarm-export"
"""The file that lists the exported files. A folder that has it and no unlisted files may be replaced"""
RUN_FILE = RunStore.config.path.name
MAX_SHARD_BYTES = 5_000_000_000
FILE_MANAGER_FILES = {".DS_Store", "Thumbs.db", "desktop.ini", ".directory"}
"""The files that a file manager writes into every folder that the user opens"""


def export(
    model: PreTrainedModel | PlainWeights,
    tokenizer: PreTrainedTokenizerBase,
    folder: Path,
    *,
    dtype: torch.dtype = torch.float32,
    max_shard_bytes: int = MAX_SHARD_BYTES,
    generation: Mapping[str, Any] = {},
    more_files: Mapping[str, bytes] = {},
    extras: Extras = NO_EXTRAS,
    before_replacing: Callable[[Path], None] = lambda folder: None,
    is_private: bool = False,
) -> None:
    """Write config.json, the weights, generation_config.json and the tokenizer's files to `folder`.

    The weights are model.safetensors, or, above `max_shard_bytes`, model-00001-of-0000N.safetensors with an index. In
    fp32, `AutoModelForCausalLM.from_pretrained(folder)` then gives bit-identical logits. The model must not be trained
    during the export. `generation`: settings of the model that this one was trained from, as in its
    generation_config.json. `more_files`: name -> content, such as the model card. `extras`: the towers and processor
    files of a multimodal checkpoint. `before_replacing` and `is_private`: see `new_folder`.
    Raises ConfigError if `folder` holds anything but an earlier export, HomeError if it cannot be written.
    """
    weights = model if isinstance(model, PlainWeights) else PlainWeights.of(model)
    with new_folder(folder, before_replacing, is_private=is_private) as fresh:
        weights.write(fresh, dtype=dtype, max_shard_bytes=max_shard_bytes, extras=extras)
        tokenizer.save_pretrained(fresh)
        export_settings.for_use(fresh, tokenizer, generation)
        processor = {name: export_settings.without_code(name, content) for name, content in extras.files.items()}
        for name, content in {**processor, **more_files}.items():
            (fresh / name).write_bytes(content)


@contextlib.contextmanager
def new_folder(
    folder: Path, before_replacing: Callable[[Path], None] = lambda folder: None, *, is_private: bool = False
) -> Iterator[Path]:
    """Yield a temporary folder for an export, which replaces `folder` if the block succeeds. Just before that,
    `before_replacing(folder)` may move the earlier export away. `is_private`: only this user may read it.

    Raises ConfigError if `folder` holds anything but an earlier export, HomeError if it cannot be written."""
    folder = folder.expanduser().resolve()
    check_replaceable(folder)
    fresh, old = (folder.parent / f".{folder.name}.{word}-{os.getpid()}" for word in ("new", "old"))
    try:
        _remove_leftovers(folder, "new")
        fresh.mkdir(mode=0o700 if is_private else 0o777, parents=True)
        yield fresh
        names = sorted(path.name for path in fresh.iterdir())
        (fresh / MARKER).touch(mode=0o600 if is_private else 0o666)
        (fresh / MARKER).write_text("\n".join(names) + "\n", encoding="utf-8")
        for name in names:  # safetensors makes its files private, whatever the umask
            if (fresh / name).is_file():
                shutil.copymode(fresh / MARKER, fresh / name)
        for path in [*fresh.rglob("*"), fresh]:  # a network drive reports a full disk only now
            sync_folder(path)
        before_replacing(folder)
        if folder.exists():
            remove_folder(old)
            replace_path(folder, old)
        replace_path(fresh, folder)
    except OSError as error:
        if old.exists() and not folder.exists():
            replace_path(old, folder)
        raise HomeError(
            f"cannot write the model to {folder}",
            why=str(error.strerror or error),
            do="check permissions and free space",
        ) from None
    finally:
        remove_folder(fresh)
    _remove_leftovers(folder, "old")  # only now, because one of them may have been the only complete export


@contextlib.contextmanager
def scratch_folder(beside: Path) -> Iterator[Path]:
    """A private temporary folder next to this path. One that a killed export has left is deleted. Raises OSError."""
    _remove_leftovers(beside, "scratch")
    folder = beside.parent / f".{beside.name}.scratch-{os.getpid()}"
    folder.mkdir(mode=0o700, parents=True)
    try:
        yield folder
    finally:
        remove_folder(folder)


def check_replaceable(folder: Path) -> None:
    """Raise ConfigError if `folder` holds anything but an earlier export. Call it before a long download."""
    if not folder.exists():
        return
    what = f"{folder} is not an earlier export: not overwritten"
    do = "choose another folder, or empty this one first"
    if not folder.is_dir():
        raise ConfigError(what, why="it is a file", do=do)
    present = {path.name for path in folder.iterdir()} - FILE_MANAGER_FILES
    if not present:
        return
    if MARKER not in present:
        raise ConfigError(what, why=f"it holds {', '.join(sorted(present)[:3])}", do=do)
    ours = {MARKER, *(folder / MARKER).read_text(encoding="utf-8").splitlines()}
    if present - ours:
        raise ConfigError(
            f"{folder} holds files that were added after its export: not overwritten",
            why=", ".join(sorted(present - ours)[:3]),
            do="move them to another folder, or export to another one",
        )


def with_names(tokenizer: PreTrainedTokenizerBase, names: Mapping[int, str]) -> PreTrainedTokenizerBase:
    """A copy of `tokenizer` with names for the special tokens of the run, such as UL2's modes and sentinels.

    Tokens that have a name already keep it. Ids that do not directly follow those of the tokenizer get no name, since
    libraries cannot add tokens with gaps between their ids."""
    named = copy.deepcopy(tokenizer)
    for token in sorted(names):
        if token == len(named):
            named.add_tokens([AddedToken(names[token], special=True, normalized=False)], special_tokens=True)
    return named


def _remove_leftovers(folder: Path, word: str) -> None:
    """Delete the temporary folders for `folder` that belong to this process, or to one that was killed."""
    with contextlib.suppress(OSError):
        for path in list(folder.parent.iterdir()):
            match = re.fullmatch(rf"\.{re.escape(folder.name)}\.{word}-([0-9]{{1,9}})", path.name)
            if match and (int(match[1]) == os.getpid() or not psutil.pid_exists(int(match[1]))):
                remove_folder(path)

"""Finds the files with the weights of a model's folder, and explains what is wrong with damaged ones."""

import json
import re
from pathlib import Path

from swarm.errors import ConfigError, one_line
from swarm.host.remote_paths import is_file_name
from swarm.host.safetensors_header import Header, read_header

ONE, INDEX = "model.safetensors", "model.safetensors.index.json"
GET_AGAIN = "download or copy the model again"
_PICKLES = "pytorch_model[.-]*bin"
_SHARD = re.compile(r"model(?:\.safetensors)?-\d+-of-(\d+)\.safetensors")
_LFS_POINTER = b"version https://git-lfs"
_TRAINING_WRAPPERS = re.compile(
    r"^(_orig_mod\.)?module\.|\b(_orig_mod|_orig_module|_fsdp_wrapped_module|_checkpoint_wrapped_module)\."
)


def plain_name(key: str) -> str:
    """The name of a stored tensor without what DDP, FSDP, `torch.compile` and checkpointing leave in it."""
    return _TRAINING_WRAPPERS.sub("", key)


def has_weights(folder: Path) -> bool:
    """Whether the folder has a model. A config.json is not enough, since axolotl writes one beside an adapter."""
    patterns = (ONE, INDEX, "model*-of-*.safetensors", _PICKLES)
    return (folder / "config.json").is_file() and any(any(folder.glob(pattern)) for pattern in patterns)


def weight_sets(folder: Path) -> list[list[Path]]:
    """The files of each set of weights in the folder, in the order in which transformers prefers them."""
    single = [folder / ONE] if (folder / ONE).is_file() else []
    shards = _shards(folder) if single else sorted({folder / name for name in shard_map(folder).values()})
    return [files for files in (single, shards, sorted(folder.glob(_PICKLES))) if files]


def shard_map(folder: Path) -> dict[str, str]:
    """Name of a tensor -> name of its shard, from the index or else from the shards' headers. Raises ConfigError."""
    if (folder / INDEX).is_file():
        return read_index(folder / INDEX)
    shards = _shards(folder)
    totals = {int(_SHARD.sub(r"\1", shard.name)) for shard in shards}
    if shards and totals != {len(shards)}:
        raise ConfigError(
            f"cannot load the weights of {folder}",
            why=f"it has {len(shards)} shards of {' and of '.join(map(str, sorted(totals)))}, and no {INDEX}",
            do=GET_AGAIN if len(totals) == 1 else "keep only the shards of the model that you mean",
        )
    return {name: shard.name for shard in shards for name in checked_header(shard).tensors}


def _shards(folder: Path) -> list[Path]:
    return sorted(file for file in folder.iterdir() if _SHARD.fullmatch(file.name))


def checked_header(file: Path) -> Header:
    """The header of a safetensors file. Raises ConfigError if the file is missing, incomplete or of another kind."""
    what = f"cannot load the weights of {file.parent}"
    try:
        with file.open("rb") as opened:
            if opened.read(len(_LFS_POINTER)) == _LFS_POINTER:
                why = f"{file.name} is only a pointer of Git LFS"
                raise ConfigError(what, why=why, do="install Git LFS, and run `git lfs pull` in that folder")
        header = read_header(file)
        size = file.stat().st_size
    except FileNotFoundError:
        raise ConfigError(what, why=f"{file.name} is in its index, but missing", do=GET_AGAIN) from None
    except OSError as error:
        raise ConfigError(what, why=one_line(error), do="check the file's permissions and its disk") from None
    except ValueError, RecursionError:
        raise ConfigError(what, why=f"{file.name} has no valid header of safetensors", do=GET_AGAIN) from None
    if (needed := max((entry.span.stop for entry in header.tensors.values()), default=size)) != size:
        raise ConfigError(what, why=f"{file.name} has {size:,} bytes instead of {needed:,}", do=GET_AGAIN)
    return header


def read_index(path: Path) -> dict[str, str]:
    try:
        weight_map = json.loads(path.read_text(encoding="utf-8"))["weight_map"]
        if not all(isinstance(file, str) and is_file_name(file) for file in weight_map.values()):
            raise ValueError("a file outside the folder")
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"{path} is not an index of weights", why=one_line(error, whole=True), do="download the model again"
        ) from None
    return dict(weight_map)

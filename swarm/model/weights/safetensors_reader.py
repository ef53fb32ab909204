"""Reads a part of a checkpoint: only the tensors that a peer holds.

A checkpoint is in safetensors and Hugging Face layout: one file or several shards, in a folder or on the hub.
Names in the files can differ from those in the model (GPT-NeoX calls the head `embed_out`), and some families store a
tensor in several parts (one for each expert). Both are converted with the library's own mapping, as its loader does.
From the hub only the files with needed tensors are downloaded, and of large ones only these tensors
(`hub_tensors.py`). Quantized tensors are decoded (`quantized_weights.py`), and the language model is taken out of a
wrapper (`wrappers.py`). Values become fp32, except those of a frozen base.
"""

import copy
import functools
import re
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import httpx2
import torch
from huggingface_hub import get_hf_file_metadata, hf_hub_download, hf_hub_url, try_to_load_from_cache
from huggingface_hub.errors import EntryNotFoundError, LocalEntryNotFoundError
from safetensors import SafetensorError, safe_open
from transformers import PreTrainedConfig, PreTrainedModel
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightConverter, WeightRenaming, dot_natural_key, rename_source_key

from swarm.errors import ConfigError, SwarmError, one_line
from swarm.host.hub.hub_answer import HubAnswer, find_hub_answer
from swarm.model.architecture import from_values, hub_error, is_folder, read_config, weights_mismatch_error
from swarm.model.weights.hub_download import prefetch_files
from swarm.model.weights.hub_tensors import HubTensorFile, open_large
from swarm.model.weights.new_rows import with_new_rows, with_new_stored_rows
from swarm.model.weights.quantized_weights import Mxfp4Tensor, decode, fp8_block, group_stored_names
from swarm.model.weights.stored_tensor import StoredTensor, float_tensors
from swarm.model.weights.weight_files import INDEX, ONE, plain_name, read_index, shard_map
from swarm.model.wrappers import is_wrapper, unwrapped_names

CONVERT = (
    "convert it: load it with transformers, save_pretrained it to a folder, and use that. Some models of the hub have"
    " safetensors in another revision, such as refs/pr/40 of EleutherAI/gpt-j-6b: see Community on the model's page."
    " If it has shards in safetensors and no index, get it with `hf download --local-dir`, and name that folder"
)


def check_has_safetensors(source: str, *, revision: str | None) -> None:
    """Raise ConfigError if the hub id `source` is known to have no safetensors. Downloads nothing."""
    for name in (ONE, INDEX):
        if isinstance(try_to_load_from_cache(source, name, revision=revision), str):
            return
        try:
            get_hf_file_metadata(hf_hub_url(source, name, revision=revision))
            return
        except EntryNotFoundError:
            continue
        except OSError, ValueError, httpx2.HTTPError:  # the hub is unreachable, which reading the weights reports
            return
    raise ConfigError(
        f"the weights of {source} are not in safetensors",
        why=f"it has neither {ONE} nor {INDEX}, and peers that hold a part of the model need safetensors",
        do=CONVERT,
    )


def download_weights(source: str, *, revision: str | None = None) -> None:
    """Download a model's weights from the hub. Call it before `from_pretrained`, whose own download is silent and
    cannot be resumed. Does nothing for a folder, or for a model without safetensors. Raises SwarmError."""
    if is_folder(source):
        return
    with suppress(OSError, ValueError):  # `from_pretrained` reports these
        prefetch_files(source, [ONE], revision=revision)
        try:
            hf_hub_download(source, ONE, revision=revision)
        except EntryNotFoundError:
            index = read_index(Path(hf_hub_download(source, INDEX, revision=revision)))
            shards = sorted(set(index.values()))
            prefetch_files(source, shards, revision=revision)
            for name in shards:
                hf_hub_download(source, name, revision=revision)


class SafetensorsCheckpoint:
    """The tensors of a checkpoint by name. The constructor reads only the names, from the header or the index.

    `source`: a folder or a hub id. `new_rows`: what `read_tensors` adds to the vocabulary. Raises ConfigError if there
    are no safetensors, or if they are damaged; NetworkError if the hub is unreachable."""

    def __init__(self, source: str, *, revision: str | None = None, new_rows: int = 0) -> None:
        self.source = source
        self.new_rows = new_rows
        self._folder = Path(source).expanduser() if is_folder(source) else None
        self._revision = revision
        self.file_of: dict[str, str] = {}
        """Maps the name of a stored tensor to the name of its file."""
        self._unreachable: Exception | None = None
        if (one := self._opened(ONE)) is not None:  # the library's order
            with one as file:
                self.file_of = dict.fromkeys(file.keys(), ONE)
        elif (index := self._find(INDEX)) is not None:
            self.file_of = read_index(index)
        elif self._folder is not None and (shards := shard_map(self._folder)):
            self.file_of = shards
        else:
            raise self._not_found(
                f"{source} cannot be read in parts", why=f"it has neither {ONE} nor {INDEX}", do=CONVERT
            )
        self.groups = group_stored_names(self.file_of)
        """Maps the name of a tensor to those of the stored ones, which are several if it is quantized."""
        self._parts: dict[tuple[str, ...], dict[str, _TensorGroup]] = {}

    def parts(self, whole: PreTrainedModel) -> dict[str, _TensorGroup]:
        """Name in the model -> stored tensors. `whole`: the model's skeleton. Raises SwarmError."""
        stored = whole.state_dict(keep_vars=True)
        if (names := tuple(stored)) not in self._parts:  # converted tensors are read one by one
            parts = _match_parts({key: plain_name(key) for key in self.groups}, whole, stored)
            has_decoder = any(name.startswith(f"{whole.base_model_prefix}.") for name in parts)
            if not has_decoder and (config := self._config) is not None and is_wrapper(config):
                keys = {plain_name(key): key for key in self.groups}
                unwrapped = unwrapped_names(keys, config, whole)
                parts = _match_parts({keys[key]: name for key, name in unwrapped.items()}, whole, stored)
            self._parts[names] = parts
        return self._parts[names]

    def unused(self, whole: PreTrainedModel) -> set[str]:
        """The stored tensors that are no part of the model whose skeleton is `whole`."""
        return self.groups.keys() - {key for part in self.parts(whole).values() for key, _ in part.keys}

    def decode(self, stored: list[torch.Tensor], dtype: torch.dtype) -> torch.Tensor:
        """The tensor that one of `groups` stands for. Raises ValueError."""
        config = self._config if len(stored) > 1 else None
        return decode(stored, dtype, None if config is None else fp8_block(config))

    @functools.cached_property
    def _config(self) -> PreTrainedConfig | None:
        path = self._find("config.json")
        return None if path is None else from_values(read_config(path.parent))

    def open(self, name: str, stack: ExitStack) -> Any:
        """Open the file `name`. From a large file on the hub, only the requested tensors are downloaded. Raises
        ConfigError."""
        opened = self._opened(name)
        if opened is None:
            raise self._not_found(
                f"cannot load the weights of {self.source}", why=f"{name} is in its index, but missing",
                do="download the model again",
            )  # fmt: skip
        return stack.enter_context(opened)

    def locate(self, names: Collection[str]) -> dict[str, StoredTensor | Mxfp4Tensor]:
        """Download these tensors if necessary, and find those that can be read in slices. Raises SwarmError."""
        on_disk = self._locate_stored({key for name in names for key in self.groups[name]})
        found: dict[str, StoredTensor | Mxfp4Tensor] = {}
        for name in names:
            if all(key in on_disk for key in self.groups[name]):
                values, *scales = (on_disk[key] for key in self.groups[name])
                if not scales:
                    found[name] = values
                elif values.dtype == torch.uint8:
                    with suppress(ValueError):  # `read_tensors` reports it
                        found[name] = Mxfp4Tensor(values, scales[0])
        return found

    def _locate_stored(self, keys: Collection[str]) -> dict[str, StoredTensor]:
        found: dict[str, StoredTensor] = {}
        for name in sorted({self.file_of[key] for key in keys}):
            with ExitStack() as stack:
                file = self.open(name, stack)
                try:
                    if isinstance(file, HubTensorFile):
                        found |= file.locate(keys)
                    elif path := self._find(name):
                        found |= {key: one for key, one in float_tensors(path).items() if self.file_of.get(key) == name}
                except (OSError, ValueError) as error:
                    raise _broken(self.source, error) from None
        return found

    def download(self) -> None:
        """Fetch whole files, for a peer that will read all tensors. That is faster and fills the cache that other
        programs use. Files that were already fetched in parts are skipped. Raises SwarmError."""
        if self._folder is not None:
            return
        large = {name: open_large(self.source, name, revision=self._revision) for name in set(self.file_of.values())}
        names = sorted(name for name, file in large.items() if file is not None and not file.is_mostly_cached())
        prefetch_files(self.source, names, revision=self._revision)
        for name in names:
            self._find(name)

    def _opened(self, name: str) -> Any:
        """The opened file, or None if it does not exist."""
        if self._folder is None and (large := open_large(self.source, name, revision=self._revision)) is not None:
            return large
        path = self._find(name)
        if path is None:
            return None
        try:
            # pread reads only the requested bytes, and into memory that belongs to this process
            return safe_open(path, framework="pt", device="cpu", backend="pread")
        except (OSError, SafetensorError) as error:
            raise _broken(self.source, error) from None

    def _find(self, name: str) -> Path | None:
        if self._folder is not None:
            return self._folder / name if (self._folder / name).is_file() else None
        try:
            if name != INDEX:
                prefetch_files(self.source, [name], revision=self._revision)
            return Path(hf_hub_download(self.source, name, revision=self._revision))
        except EntryNotFoundError as error:
            if isinstance(error, LocalEntryNotFoundError):  # not in the cache, and the hub is unreachable
                self._unreachable = error
            return None
        except (OSError, ValueError) as error:
            raise hub_error(self.source, error) from None

    def _not_found(self, what: str, *, why: str, do: str) -> SwarmError:
        if self._unreachable is not None:
            return hub_error(self.source, self._unreachable)
        return ConfigError(what, why=why, do=do)


class _TensorGroup(NamedTuple):
    """The stored tensors from which one or several tensors of the model are made."""

    converter: Any
    """The converter of transformers, or None if the tensor is stored as it is."""
    keys: list[tuple[str, str]]
    """Pairs of (stored name, the converter's pattern that it matches)."""
    first_name: str
    """The name in the model of the first tensor, from which the converter derives the others."""


def read_tensors(
    checkpoint: SafetensorsCheckpoint,
    whole: PreTrainedModel,
    names: Collection[str],
    *,
    tied: tuple[str, str] | None = None,
    keep_dtype: bool = False,
) -> dict[str, torch.Tensor]:
    """The values of these tensors of a model by name, in fp32 (integers keep their type). With `keep_dtype`, parameters
    that are stored in 16 bits stay so, and quantized ones become bfloat16.

    `whole`: the skeleton of the whole model. `tied`: see `Skeleton`; if one of the two is missing, the other is read
    for it. Tensors that the library does not store, or that it allows to be missing, are left out. Raises ConfigError
    if a tensor is missing or has another shape, if files are damaged, or if the family cannot be read in parts.
    """
    stored: dict[str, torch.Tensor] = whole.state_dict(keep_vars=True)
    aliases = _aliases(stored, tied)
    part_of = checkpoint.parts(whole)
    may_miss = [re.compile(pattern) for pattern in whole._keys_to_ignore_on_load_missing or ()]
    found: dict[str, torch.Tensor] = {}
    wrong = []
    wanted = {key for name in names if name in part_of for key in _stored_keys(checkpoint, part_of[name])}
    with ExitStack() as stack:
        files: dict[str, Any] = {}
        for name in sorted(set(names) & stored.keys(), key=dot_natural_key):
            if name in found:
                continue
            at = next((alias for alias in [name, *aliases[name]] if alias in part_of), None)
            if at is not None:
                part = part_of[at]
                for file in {checkpoint.file_of[key] for key in _stored_keys(checkpoint, part)} - files.keys():
                    files[file] = checkpoint.open(file, stack)
                    if isinstance(files[file], HubTensorFile):
                        files[file].download(wanted)
                is_kept = keep_dtype and part.converter is None and isinstance(stored[name], torch.nn.Parameter)
                values = _values(part, at, files, checkpoint, whole, keep_dtype=is_kept)
                found |= {key: tensor for key, tensor in values.items() if key in names and key != at}
                if at in values and _lacks_rows(values[at].shape, stored[name], checkpoint.new_rows):
                    values[at] = with_new_rows(values[at], checkpoint.new_rows)
                if at in values and values[at].shape == stored[name].shape:
                    found[name] = values[at]
                    continue
            elif any(pattern.search(name) for pattern in may_miss):
                continue
            wrong.append(name)
    wrong += [name for name, tensor in found.items() if tensor.shape != stored[name].shape]
    if wrong:
        raise weights_mismatch_error(checkpoint.source, wrong, checkpoint.unused(whole))
    return found


def locate_tensors(
    checkpoint: SafetensorsCheckpoint, whole: PreTrainedModel, names: Collection[str], *, tied: tuple[str, str] | None
) -> tuple[dict[str, StoredTensor | Mxfp4Tensor], list[str]]:
    """Locate those of these tensors that are stored as the model has them. Returns them, and the names of the missing
    ones. The rest need `read_tensors`, which has the same arguments. Raises SwarmError."""
    stored: dict[str, torch.Tensor] = whole.state_dict(keep_vars=True)
    aliases = _aliases(stored, tied)
    part_of = checkpoint.parts(whole)
    parts = {name: next((part_of[one] for one in [name, *aliases[name]] if one in part_of), None) for name in names}
    on_disk = checkpoint.locate({key for part in parts.values() if part for key, _ in part.keys})
    plain = {name: on_disk.get(part.keys[0][0]) for name, part in parts.items() if part and part.converter is None}
    located = {name: tensor for name, tensor in plain.items() if tensor and tensor.shape == stored[name].shape}
    for name, table in plain.items():
        is_short = table is not None and _lacks_rows(table.shape, stored[name], checkpoint.new_rows)
        if is_short and isinstance(table, StoredTensor) and len(table.shape) == 2:
            located[name] = with_new_stored_rows(table, checkpoint.new_rows)
    return located, [name for name, part in parts.items() if part is None]


def _lacks_rows(shape: tuple[int, ...], wanted: torch.Tensor, count: int) -> bool:
    return count > 0 and len(shape) > 0 and (shape[0] + count, *shape[1:]) == wanted.shape


def stored_names(checkpoint: SafetensorsCheckpoint, whole: PreTrainedModel) -> dict[str, list[str]]:
    """Name in the model -> names of the stored tensors that it is made of. `whole`: the model's skeleton."""
    parts = checkpoint.parts(whole)
    return {name: [key for key, _ in part.keys] for name, part in parts.items()}


def read_stored(checkpoint: SafetensorsCheckpoint, key: str, rows: slice | None = None) -> torch.Tensor:
    """A tensor, or some rows of one that is not quantized, by its name in the files and in its own type. Raises
    ConfigError and NetworkError."""
    with ExitStack() as stack:
        files = {one: checkpoint.open(checkpoint.file_of[one], stack) for one in checkpoint.groups[key]}
        try:
            if rows is None:
                return checkpoint.decode([file.get_tensor(one) for one, file in files.items()], torch.bfloat16)
            tensor: torch.Tensor = files[key].get_slice(key)[rows]
        except (OSError, ValueError, SafetensorError) as error:
            raise _broken(checkpoint.source, error) from None
    return tensor


def _values(
    part: _TensorGroup,
    name: str,
    files: dict[str, Any],
    checkpoint: SafetensorsCheckpoint,
    whole: PreTrainedModel,
    *,
    keep_dtype: bool,
) -> dict[str, torch.Tensor]:
    def fetch(key: str) -> torch.Tensor:
        stored = [files[checkpoint.file_of[one]].get_tensor(one) for one in checkpoint.groups[key]]
        try:
            tensor = checkpoint.decode(stored, torch.bfloat16 if keep_dtype else torch.float32)
        except ValueError as error:
            raise ConfigError(
                f"cannot decode {key} of {checkpoint.source}", why=str(error), do="start from its original weights"
            ) from None
        return tensor.float() if tensor.is_floating_point() and not (keep_dtype and tensor.itemsize == 2) else tensor

    try:
        if part.converter is None:
            return {name: fetch(part.keys[0][0])}
        converter = copy.deepcopy(part.converter)
        for key, pattern in part.keys:
            converter.add_tensor(part.first_name, key, pattern, fetch(key))
        made = converter.convert(part.first_name, model=whole, config=whole.config)
    except (OSError, SafetensorError) as error:
        raise _broken(checkpoint.source, error) from None
    except SwarmError:
        raise
    except Exception as error:  # the library's conversions raise errors of any type
        raise ConfigError(
            f"a {whole.config.model_type} checkpoint cannot be read in parts",
            why=f"{name} cannot be converted from its own stored tensors alone: {one_line(error, whole=True)}",
            do="hold the whole model (--fragments with all of them), or use another family",
        ) from None
    return {key: values[0] if isinstance(values, list) else values for key, values in made.items()}


def _stored_keys(checkpoint: SafetensorsCheckpoint, part: _TensorGroup) -> list[str]:
    return [key for name, _ in part.keys for key in checkpoint.groups[name]]


def _match_parts(
    keys: Mapping[str, str], whole: PreTrainedModel, stored: dict[str, torch.Tensor]
) -> dict[str, _TensorGroup]:
    """Follows the library's convert_and_load_state_dict_in_model. `keys`: stored name -> that without a wrapper."""
    mapping = get_model_conversion_mapping(whole)
    renamings = [entry for entry in mapping if isinstance(entry, WeightRenaming)]
    converters = [entry for entry in mapping if isinstance(entry, WeightConverter)]
    converter_of = {pattern: entry for entry in converters for pattern in entry.source_patterns}
    prefix = whole.base_model_prefix
    parts: dict[str, _TensorGroup] = {}
    for key in sorted(keys, key=dot_natural_key):  # the order matters to renamings that depend on each other
        name, pattern = rename_source_key(keys[key], renamings, converters, prefix, stored)
        if name not in stored and keys[key] in stored:
            name, pattern = rename_source_key(keys[key], [], [], base_model_prefix=prefix, meta_state_dict=stored)
        if name not in stored:
            continue
        if pattern is None:
            parts.setdefault(name, _TensorGroup(None, [(key, key)], name))
            continue
        converter = converter_of[pattern]
        part = parts.setdefault(name, _TensorGroup(converter, [], name))
        part.keys.append((key, pattern))
        for target in converter.target_patterns[1:]:  # one stored tensor that becomes several
            parts.setdefault(name.replace(converter.target_patterns[0], target), part)
    return parts


def _aliases(stored: dict[str, torch.Tensor], tied: tuple[str, str] | None) -> dict[str, list[str]]:
    """For each tensor, the other names under which a file may hold its values."""
    names: dict[torch.Tensor, list[str]] = {}
    for name, tensor in stored.items():
        names.setdefault(tensor, []).append(name)
    if tied is not None:
        both = names[stored[tied[0]]] + names[stored[tied[1]]]
        names[stored[tied[0]]] = names[stored[tied[1]]] = both
    return {name: [other for other in names[tensor] if other != name] for name, tensor in stored.items()}


def _broken(source: str, error: Exception) -> SwarmError:
    do = "check the files, or the connection to huggingface.co"
    answer = find_hub_answer(error) or HubAnswer(one_line(error, whole=True), do, may_pass=False)
    return answer.error(f"cannot load the weights of {source}")

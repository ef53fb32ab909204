"""Loads a whole model from a folder or the hub.

transformers builds the model, but gets its tensors from here. So it has the values that a peer reads of it in parts
(`safetensors_reader.py`), and an adapter in the same folder is left to `adapters/peft_folder.py`.
"""

import contextlib
import copy
import mmap
import warnings
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from transformers import (
    MODEL_FOR_CAUSAL_LM_MAPPING,
    MODEL_FOR_MULTIMODAL_LM_MAPPING,
    GenerationConfig,
    PreTrainedConfig,
    PreTrainedModel,
)
from transformers.modeling_utils import load_state_dict
from transformers.utils.hub import cached_file

from swarm.errors import ConfigError, one_line
from swarm.model.architecture import (
    INVALID,
    from_values,
    hub_config,
    hub_error,
    is_folder,
    read_config,
    weights_mismatch_error,
)
from swarm.model.support.trial import find_structure
from swarm.model.weights.folder_check import check_folder
from swarm.model.weights.quantized_weights import (
    DECODED_METHODS,
    decode,
    fp8_block,
    group_stored_names,
    quantization_method,
)
from swarm.model.weights.safetensors_reader import download_weights
from swarm.model.weights.stored_tensor import torch_dtype
from swarm.model.weights.weight_files import GET_AGAIN, INDEX, ONE, checked_header, plain_name, read_index, weight_sets
from swarm.model.wrappers import is_wrapper, lacks_causal_class


def load_pretrained(
    source: str,
    *,
    revision: str | None = None,
    config: PreTrainedConfig | None = None,
    with_towers: bool = False,
    is_read_only: bool = False,
    **options: Any,
) -> PreTrainedModel:
    """The model of a folder or hub id, on the CPU. No tensor of it has random values. Raises SwarmError.

    `config` replaces that of the source. `with_towers`: a multimodal model is needed even if transformers can load its
    language model alone. `is_read_only`: its matrices may stay in their files, and writing to them would then crash the
    process. `options` are those of `from_pretrained`."""
    if is_local := is_folder(source):
        source = str(Path(source).expanduser())
        config = config or from_values(read_config(Path(source)))
        check_folder(Path(source))
    download_weights(source, revision=revision)
    try:
        config = copy.deepcopy(config) or hub_config(source, revision)
        is_plain = quantization_method(config) in (None, *DECODED_METHODS)
        if files := _safetensors_files(source, revision) if is_plain else []:
            options["state_dict"] = _read_tensors(files, config, is_read_only=is_read_only)
            vars(config).pop("quantization_config", None)
        family, config = _family_of(config, with_towers=with_towers)
        model, info = family.from_pretrained(
            None if files else source,
            config=config,
            revision=revision,
            output_loading_info=True,
            ignore_mismatched_sizes=True,
            trust_remote_code=False,
            **options,
        )
    except (OSError, ImportError, SafetensorError, *INVALID) as error:
        if isinstance(error, OSError) and not is_local:
            raise hub_error(source, error) from None
        why = one_line(error, whole=True)
        raise ConfigError(f"cannot load the weights of {source}", why=why, do=GET_AGAIN) from None
    if getattr(model, "_hf_peft_config_loaded", False):
        raise ConfigError(
            f"{source} has both a model and an adapter",
            why="with weights in this format, swarm cannot tell whether the adapter is merged into them",
            do="move the adapter's files to a folder of their own, and name the folder that you mean",
        )
    if wrong := {*info["missing_keys"], *(name for name, *_ in info["mismatched_keys"])}:
        raise weights_mismatch_error(source, wrong, info["unexpected_keys"])
    model.name_or_path = model.config.name_or_path = source
    with contextlib.suppress(OSError, ValueError):
        model.generation_config = GenerationConfig.from_pretrained(source, revision=revision or "main")
    assert isinstance(model, PreTrainedModel)
    return model


def _family_of(config: PreTrainedConfig, *, with_towers: bool) -> tuple[Any, PreTrainedConfig]:
    """The class and the config that `AutoModel` would choose. It cannot load from tensors itself."""
    has_towers = with_towers or (is_wrapper(config) and lacks_causal_class(config))
    family: Any = (MODEL_FOR_MULTIMODAL_LM_MAPPING if has_towers else MODEL_FOR_CAUSAL_LM_MAPPING)[type(config)]
    if family.config_class is not config.sub_configs.get("text_config"):
        return family, config
    text = config.get_text_config()
    if quantization_method(config):
        text.quantization_config = config.quantization_config
    return family, text


def _safetensors_files(source: str, revision: str | None) -> list[Path]:
    if is_folder(source):
        return [file for file in weight_sets(Path(source))[0] if file.suffix == ".safetensors"]
    if single := cached_file(source, ONE, revision=revision, _raise_exceptions_for_missing_entries=False):
        return [Path(single)]
    if not (index := cached_file(source, INDEX, revision=revision, _raise_exceptions_for_missing_entries=False)):
        return []
    shards = sorted(set(read_index(Path(index)).values()))
    return [Path(str(cached_file(source, name, revision=revision))) for name in shards]


def _read_tensors(files: list[Path], config: PreTrainedConfig, *, is_read_only: bool) -> dict[str, torch.Tensor]:
    """The decoded tensors of these files, by their plain names."""
    is_mapped = is_read_only and quantization_method(config) is None and _leaves_matrices_alone(config)
    read = _map_file if is_mapped else load_state_dict
    stored = {name: tensor for file in files for name, tensor in read(file).items()}
    dtype = config.dtype or torch.bfloat16
    block = fp8_block(config)
    assert isinstance(dtype, torch.dtype)
    return {
        plain_name(name): decode([stored[key] for key in keys], dtype, block)
        for name, keys in group_stored_names(stored).items()
    }


def _leaves_matrices_alone(config: PreTrainedConfig) -> bool:
    structure = find_structure(config)
    return structure.keeps_loaded_weights and structure.takes_compact_tables


def _map_file(file: Path) -> dict[str, torch.Tensor]:
    """Map a file read-only. The system caches as much of it as it has room for, so it may be larger than main memory.
    The safetensors library maps files as writable, which Linux refuses for one that exceeds main memory and swap."""
    header = checked_header(file)
    with file.open("rb") as opened:
        mapped = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given buffer is not writable")
        data = torch.frombuffer(mapped, dtype=torch.uint8)
    tensors = {}
    for name, entry in header.tensors.items():
        dtype = torch_dtype(entry)
        values = data[entry.span.start : entry.span.stop]
        if entry.span.start % dtype.itemsize or len(entry.shape) <= 1:
            values = values.clone()
        tensors[name] = values.view(dtype).view(entry.shape)
    return tensors

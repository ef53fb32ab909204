"""The extras of a checkpoint: everything in it except the weights that a run trains or adapts.

    buffers           persistent buffers of the model, such as the bias of a router. Every holder needs them
    towers            the vision and audio weights of a checkpoint whose language model is trained alone (wrappers.py)
    processor files   settings for pictures and sound. Only an export needs these two

They are read from the hub or from the model's folder. For a run from a folder they are also packed into one file, which
the run config names by `extras_digest` and which peers send to each other.
"""

import functools
import hashlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import hf_hub_download
from huggingface_hub.errors import EntryNotFoundError
from safetensors import SafetensorError, safe_open
from safetensors.torch import save
from transformers import MODEL_FOR_MULTIMODAL_LM_MAPPING, PreTrainedConfig, PreTrainedModel
from transformers.core_model_loading import revert_weight_conversion

from swarm.config import RunConfig
from swarm.errors import ConfigError, StateError, one_line
from swarm.model.architecture import architecture, checkpoint_config, hub_error, is_folder
from swarm.model.skeleton import skeleton_from_config
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, read_stored, read_tensors
from swarm.model.weights.weight_files import plain_name
from swarm.model.wrappers import is_multimodal as is_multimodal
from swarm.model.wrappers import is_wrapper, module_prefixes, wrapper_skeleton
from swarm.model.wrappers import renamed as renamed
from swarm.store.inputs import extras_file

BUFFER, TOWER, FILE = "buffer/", "tower/", "file/"
"""The prefixes of the names in the packed file. A file is stored as a tensor of bytes"""
PROCESSOR_FILES = (
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
    "chat_template.json",
)
Read = Callable[[], torch.Tensor]


@dataclass(frozen=True)
class Extras:
    """What an export adds to the trained language model."""

    towers: Mapping[str, Read] = field(default_factory=dict)
    """The towers' tensors, by their names in the checkpoint"""
    files: Mapping[str, bytes] = field(default_factory=dict)
    composite: PreTrainedConfig | None = None
    """The config of the whole checkpoint, if there are towers"""
    warning: str = ""
    """Describes what the export lacks, for the user and the model card"""

    def tensors(self) -> Iterator[tuple[str, torch.Tensor]]:
        return ((name, read()) for name, read in self.towers.items())

    def as_stored(self, model: PreTrainedModel, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Tensors of the language `model` with the names and the layout that they have in the export."""
        if self.composite is None:
            return dict(revert_weight_conversion(model, tensors))
        wrapper = self._wrapper
        prefixes = module_prefixes(model, wrapper)
        if is_wrapper(self.composite):
            wrapped = {renamed(name, prefixes): one for name, one in tensors.items()}
            return dict(revert_weight_conversion(wrapper, wrapped))
        return {renamed(name, prefixes): one for name, one in revert_weight_conversion(model, tensors).items()}

    def config(self, values: dict[str, Any]) -> dict[str, Any]:
        """The export's config.json. `values`: that of the language model alone."""
        if self.composite is None:
            return values
        text = {key: value for key, value in values.items() if key not in ("architectures", "transformers_version")}
        shared: dict[str, Any] = {key: values[key] for key in ("dtype", "tie_word_embeddings") if key in values}
        published = {key: value for key, value in self.composite.to_diff_dict().items() if key != "quantization_config"}
        return {"architectures": [type(self._wrapper).__name__], **published, **shared, "text_config": text}

    @functools.cached_property
    def _wrapper(self) -> PreTrainedModel:
        assert self.composite is not None
        return wrapper_skeleton(self.composite)


def composite_prefixes(run: RunConfig, *, dequantizes: str = "") -> dict[str, str]:
    """Module of the model that a run trains -> its name in the run's multimodal model. Empty if they are the same."""
    config = checkpoint_config(run, dequantizes=dequantizes)
    if not is_multimodal(config) or type(config) not in MODEL_FOR_MULTIMODAL_LM_MAPPING:
        return {}
    trained = skeleton_from_config(architecture(run, dequantizes=dequantizes)).model
    return {} if is_multimodal(trained.config) else module_prefixes(trained, wrapper_skeleton(config))


def open_extras(run: RunConfig, base: str | None) -> Extras:
    """Open the modules of a checkpoint that are not part of its language model. `base`: this machine's folder with the
    run's model, or with what it has received from peers. Raises ConfigError, NetworkError and StateError."""
    config = checkpoint_config(run)
    if not is_multimodal(config):
        return Extras()
    folder = None if base is None else Path(base).expanduser()
    if folder is not None and (file := extras_file(folder, run)).is_file():
        towers = _in_file(file, TOWER)
        stored = _in_file(file, FILE)
        files = {name: stored[name]().numpy().tobytes() for name in PROCESSOR_FILES if name in stored}
    elif folder is not None and any(folder.glob("model*.safetensors")):
        towers, files = _of_source(run, str(folder), None)
    elif run.model.source is not None:
        towers, files = _of_source(run, run.model.source, run.model.revision)
    else:
        return Extras(
            warning=(
                "This export is for text only: the vision and audio modules of the original model were"
                " not on the machine that wrote it."
            )
        )
    return Extras(towers, files, config if towers else None)


def pack_extras(run: RunConfig, folder: str) -> bytes:
    """The content of the extras file for the model in `folder`; empty if it has no extras. Raises ConfigError."""
    config = checkpoint_config(run)
    model = skeleton_from_config(architecture(run)).model
    tensors: dict[str, torch.Tensor] = {}
    if buffers := _constants(model, run):
        found = read_tensors(SafetensorsCheckpoint(folder), model, buffers.keys())
        tensors |= {BUFFER + name: values.to(buffers[name].dtype, copy=True) for name, values in found.items()}
    if is_multimodal(config):
        towers, files = _of_source(run, folder, None)
        tensors |= {TOWER + name: read() for name, read in towers.items()}
        tensors |= {FILE + name: torch.tensor(list(content), dtype=torch.uint8) for name, content in files.items()}
    return save(tensors) if tensors else b""


def extras_digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest() if content else ""


def persistent_buffers(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """The buffers that a checkpoint stores, without the matrices of a frozen base."""
    return {
        f"{prefix}.{key}".lstrip("."): buffer
        for prefix, module in model.named_modules()
        if not hasattr(module, "num_frozen")
        for key, buffer in module.named_buffers(recurse=False)
        if key not in module._non_persistent_buffers_set
    }


def _constants(model: torch.nn.Module, run: RunConfig) -> dict[str, torch.Tensor]:
    """The persistent buffers, and the parameters that a family uses as buffers. A frozen base includes the latter."""
    frozen = {name: tensor for name, tensor in model.named_parameters() if not tensor.requires_grad}
    return persistent_buffers(model) | (frozen if run.model.lora is None else {})


def restore_buffers(model: torch.nn.Module, run: RunConfig, received: str | None) -> None:
    """Set the persistent buffers of a model or stage that was not read from the run's checkpoint. `received`: the
    folder with the extras file. Raises ConfigError if the run has one and it is not there, StateError if it is damaged.
    """
    buffers = _constants(model, run) if run.extras_digest else {}
    if not buffers:
        return
    file = extras_file(Path(received or ""), run)
    if received is None or not file.is_file():
        raise ConfigError(
            "this machine does not have the buffers of the run's model",
            why="they are part of the folder that the run was started from, and no peer has sent them",
            do="join again while a peer that has them is running",
        )
    for name, read in _in_file(file, BUFFER).items():
        if name in buffers:
            if (values := read()).shape != buffers[name].shape:
                raise StateError(f"{file} does not fit the run's model", why=f"{name} has another shape")
            buffers[name].copy_(values)


def _of_source(run: RunConfig, source: str, revision: str | None) -> tuple[dict[str, Read], dict[str, bytes]]:
    """(towers, processor files) of a folder or hub id."""
    model = skeleton_from_config(architecture(run)).model
    towers: dict[str, Read] = {}
    if not is_multimodal(model.config):  # otherwise the towers are part of the model
        checkpoint = SafetensorsCheckpoint(source, revision=revision)
        unused = checkpoint.unused(model)
        towers = {
            plain_name(key): functools.partial(read_stored, checkpoint, key)
            for key in checkpoint.groups
            if key in unused
        }
    paths = {name: _find(source, name, revision) for name in PROCESSOR_FILES}
    return towers, {name: path.read_bytes() for name, path in paths.items() if path is not None}


def _find(source: str, name: str, revision: str | None) -> Path | None:
    if is_folder(source):
        path = Path(source).expanduser() / name
        return path if path.is_file() else None
    try:
        return Path(hf_hub_download(source, name, revision=revision))
    except EntryNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise hub_error(source, error) from None


def _in_file(file: Path, prefix: str) -> dict[str, Read]:
    def opened(use: Callable[[Any], Any]) -> Any:
        try:
            with safe_open(file, framework="pt", device="cpu", backend="pread") as tensors:
                return use(tensors)
        except (OSError, SafetensorError) as error:
            raise StateError(f"cannot read {file}", why=one_line(error), do="delete it to download it again") from None

    def read(key: str) -> torch.Tensor:
        tensor: torch.Tensor = opened(lambda tensors: tensors.get_tensor(key))
        return tensor

    keys = opened(lambda tensors: tensors.keys())
    return {key.removeprefix(prefix): functools.partial(read, key) for key in keys if key.startswith(prefix)}

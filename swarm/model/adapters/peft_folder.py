"""Reads a PEFT adapter from a folder or the hub, and merges it into its base model.

PEFT itself loads the adapter, so that its variants work too: DoRA, rank patterns, saved modules and trained tokens.
A folder may have a model beside its adapter. That is either the base, or the result of merging the two.
"""

import contextlib
import json
import re
import shutil
import tempfile
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import hf_hub_download, snapshot_download, try_to_load_from_cache
from huggingface_hub.errors import EntryNotFoundError
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.errors import ConfigError, SwarmError, one_line
from swarm.home.run_store import RunStore
from swarm.host.libraries.bitsandbytes_import import import_bitsandbytes, import_peft
from swarm.host.libraries.installation import require
from swarm.model.adapters.peft_adapter import CONFIG_FILE, PREFIX, WEIGHTS_FILE
from swarm.model.architecture import architecture, auto_tokenizer, hub_error
from swarm.model.support.extras import composite_prefixes
from swarm.model.weights.folder_check import is_same_weight
from swarm.model.weights.pretrained import load_pretrained
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, read_stored
from swarm.model.weights.weight_files import INDEX, ONE, checked_header, has_weights, plain_name
from swarm.units import is_path

_HUB_FILES = [
    "README.md",
    CONFIG_FILE,
    WEIGHTS_FILE,
    RunStore.config.path.name,
    "*token*.json",
    "*.model",
    "*.jinja",
    "vocab.*",
    "merges.txt",
]
_MODEL_WEIGHTS = (INDEX, ONE, "pytorch_model.bin.index.json", "pytorch_model.bin")
_NAME_BASE = f"set base_model_name_or_path in its {CONFIG_FILE}; chat, serve and evaluate also take --base or --home"
_LOAD_ERRORS = (OSError, ValueError, KeyError, TypeError, RuntimeError, ImportError, AttributeError, SafetensorError)


@dataclass(frozen=True)
class PeftAdapter:
    name: str
    """The name as the user gave it"""
    folder: Path
    base: str
    """The folder or hub id of the base model"""
    revision: str | None
    settings: dict[str, Any]
    """The content of its config file"""

    def load_base(self) -> PreTrainedModel:
        """The base on the CPU, dequantized. Raises ConfigError, or NetworkError if the hub is unreachable."""
        run = RunConfig("base", ModelConfig(source=self.base, revision=self.revision), data=DataConfig(stdlib=True))
        try:  # refuses what a peer would refuse, such as models that need code from the hub
            config = architecture(run, dequantizes="bitsandbytes")
        except SwarmError as error:
            do = f"{error.do}. To use another base, {_NAME_BASE}"
            raise type(error)(f"cannot load {self.base}, the base of {self.name}", why=error.summary, do=do) from None
        if is_quantized := getattr(config, "quantization_config", None) is not None:
            require("bitsandbytes", f"the quantized base {self.base}")
            import_bitsandbytes()  # before transformers does
        stored = checked_header(self.folder / WEIGHTS_FILE).tensors
        shapes = {_peft_name(key): entry.shape for key, entry in stored.items()}
        try:
            prefixes = composite_prefixes(run, dequantizes="bitsandbytes")
            is_composite = any(new != old and new in name for old, new in prefixes.items() for name in shapes)
            base: Any = load_pretrained(
                self.base, with_towers=is_composite, revision=self.revision, use_safetensors=True, device_map="cpu"
            )
            base = base.dequantize() if is_quantized else base
            self._add_tokens(base, shapes)
        except _LOAD_ERRORS as error:
            raise self._error(error) from None
        assert isinstance(base, PreTrainedModel)
        return base

    def _add_tokens(self, base: Any, shapes: dict[str, tuple[int, ...]]) -> None:
        """Give the embedding the size that it had in training: that of a saved table, or enough for trained tokens."""
        tables = base.get_input_embeddings(), base.get_output_embeddings()
        names = "|".join(name for name, module in base.named_modules() if module in tables)
        whole_table = re.compile(rf"base_model\.model\.({names})(\.token_adapter)?(\.base_layer)?\.weight")
        saved = [shape[0] for name, shape in shapes.items() if whole_table.fullmatch(name)]
        tokens = self.settings.get("trainable_token_indices") or []
        needed = [token + 1 for one in (tokens.values() if isinstance(tokens, dict) else [tokens]) for token in one]
        if (rows := max(saved or [len(tables[0].weight), *needed])) != len(tables[0].weight):
            base.resize_token_embeddings(rows, mean_resizing=not saved)

    def merge_into(self, base: PreTrainedModel) -> PreTrainedModel:
        """Merge the adapter into `base`, which it changes. Raises ConfigError if the adapter does not fit it."""
        peft = import_peft()
        try:
            with self._with_peft_names() as folder, warnings.catch_warnings():
                # PEFT itself saves some further tensors that it does not load, but never a layer's adapter
                warnings.filterwarnings("error", message=r".*(missing adapter keys|unexpected adapter keys.*\.lora_)")
                adapted = peft.PeftModel.from_pretrained(base, folder, torch_device="cpu")
            _untie_if_adapted(base)
            if ranges := self.settings.get("layer_replication"):
                _untie_layers(base, ranges)
            merged: PreTrainedModel = adapted.merge_and_unload(safe_merge=True)
        except (*_LOAD_ERRORS, UserWarning) as error:
            raise self._error(error) from None
        return merged

    @contextlib.contextmanager
    def _with_peft_names(self) -> Iterator[str]:
        """The adapter's folder, or a temporary copy in which the tensors have the names that PEFT expects."""
        tensors = load_file(self.folder / WEIGHTS_FILE)
        renamed = {_peft_name(key): tensor for key, tensor in tensors.items()}
        if renamed.keys() == tensors.keys():
            yield str(self.folder)
            return
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            shutil.copy(self.folder / CONFIG_FILE, folder)
            save_file(renamed, Path(folder, WEIGHTS_FILE))
            yield folder

    def load_tokenizer(self) -> PreTrainedTokenizerBase:
        """The adapter's own tokenizer, or else that of its base. Raises ConfigError."""
        has_own = (self.folder / "tokenizer_config.json").is_file()
        source, revision = (str(self.folder), None) if has_own else (self.base, self.revision)
        try:
            tokenizer = auto_tokenizer(source, revision)
            if len(tokenizer) < 2 or tokenizer.eos_token_id is None:
                raise ValueError("neither has a tokenizer with an EOS token")
        except _LOAD_ERRORS as error:
            raise self._error(error) from None
        assert isinstance(tokenizer, PreTrainedTokenizerBase)
        if not (self.folder / "generation_config.json").is_file():
            tokenizer.name_or_path = self.base  # from where stop tokens and sampling settings are read
        return tokenizer

    def _error(self, error: Exception) -> ConfigError:
        why = re.sub(r"(keys: \['[^']+')(, '[^']+')+", r"\1, ...", str(error))  # PEFT lists them all
        return ConfigError(
            f"cannot load the adapter {self.name} onto {self.base}",
            why=one_line(ValueError(why), whole=True),
            do=f"check that it was trained on this model, with this {CONFIG_FILE}. To use another base, {_NAME_BASE}",
        )


def _peft_name(key: str) -> str:
    """Trainers leave the names of wrappers in a key, omit or repeat PEFT's prefix, or keep the adapter's own name."""
    name = plain_name(key)
    if ".lora_" in name or name.startswith(PREFIX):
        name = re.sub(rf"^({re.escape(PREFIX)})*", PREFIX, name)
    return re.sub(r"(\.lora_\w+)\.default\b", r"\1", name)


def find_adapter(
    source: str,
    *,
    base: str | None = None,
    trained_on: str | None = None,
    say: Callable[[str], object] = lambda text: None,
) -> PeftAdapter | None:
    """The adapter in a folder or at a hub id; None if there is none, or if the model beside it has it merged in.
    `base` replaces the base that it names, and `trained_on` is used if it names none.
    Raises ConfigError for an adapter that cannot be used, and the errors of `hub_error`."""
    folder = Path(source).expanduser()
    has_model = has_weights(folder)
    if not folder.is_dir() and not is_path(source):
        folder = _download(source) or folder
        has_model = (folder / CONFIG_FILE).is_file() and _has_hub_weights(source)
    if not (folder / CONFIG_FILE).is_file():
        return None
    what = f"cannot use the adapter {source}"
    try:
        config = dict(json.loads((folder / CONFIG_FILE).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(what, why=f"{CONFIG_FILE} is not valid: {one_line(error)}", do="get it again") from None
    named = base or config.get("base_model_name_or_path") or trained_on
    revision = None if base or not config.get("revision") else str(config["revision"])
    if has_model and not any(folder.glob("adapter_model.*")):
        return None
    if has_model and base is None:
        if _is_merged(source, folder, str(named or source), revision):
            say(f"the adapter in {source} is left out: the weights beside it differ from its base, so they contain it")
            return None
        named, revision = source, None
    if not (folder / WEIGHTS_FILE).is_file():
        raise ConfigError(what, why=f"it has no {WEIGHTS_FILE}", do="save it with PEFT's save_pretrained")
    if "num_virtual_tokens" in config or config.get("task_type") not in (None, "CAUSAL_LM"):
        why = f"it is of type {config.get('peft_type')}, for {config.get('task_type')}"
        raise ConfigError(what, why=why, do="use a LoRA adapter of a causal language model")
    if config.get("alora_invocation_tokens"):
        why = "it is an activated LoRA (aLoRA), which applies only after certain tokens, and so cannot be merged"
        raise ConfigError(what, why=why, do="use it with PEFT itself, or use a plain LoRA adapter")
    if not named or not isinstance(named, str):
        raise ConfigError(what, why="it does not name its base model", do=_NAME_BASE)
    return PeftAdapter(source, folder, str(Path(named).expanduser()), revision, config)


def _is_merged(source: str, folder: Path, base: str, revision: str | None) -> bool:
    """Whether the model `source` differs from `base` in a matrix that the adapter in `folder` changes. Raises
    ConfigError if the two cannot be compared."""
    if Path(base).expanduser().resolve() == Path(source).expanduser().resolve():
        return False
    try:
        names = checked_header(folder / WEIGHTS_FILE).tensors if (folder / WEIGHTS_FILE).is_file() else {}
        layers = [found[1] for name in names if (found := re.search(r"(\.\d+\..+)\.lora_A", plain_name(name)))]
        ours = SafetensorsCheckpoint(source)
        theirs = SafetensorsCheckpoint(base, revision=revision)
        for layer in layers:
            for key in sorted(ours.groups.keys() & theirs.groups.keys()):
                if key.endswith(f"{layer}.weight"):
                    return not is_same_weight(read_stored(ours, key), read_stored(theirs, key))
        why = "they have no adapted matrix in common"
    except SwarmError as error:
        why = error.summary
    raise ConfigError(
        f"{source} has both a model and an adapter, which may or may not be merged into it",
        why=f"the model cannot be compared with the adapter's base {base}: {why}",
        do=f"if it is merged, move {CONFIG_FILE} out of the folder. If not, set base_model_name_or_path in that file "
        f"to {source}",
    )


def _download(repository: str) -> Path | None:
    """The local copy of an adapter on the hub. The cache remembers that a model has none."""
    config = _fetch(repository, "config.json")
    is_absent = not isinstance(try_to_load_from_cache(repository, CONFIG_FILE), str | None)
    if config is not None and is_absent:
        return None
    with contextlib.suppress(*([SwarmError] if config else [])):  # a cached config is enough for a preview
        if _fetch(repository, CONFIG_FILE):
            return _fetch(repository, _HUB_FILES)
    return None


def _has_hub_weights(repository: str) -> bool:
    return bool(_fetch(repository, "config.json")) and any(_fetch(repository, name) for name in _MODEL_WEIGHTS)


def _fetch(repository: str, names: str | list[str]) -> Path | None:
    """A file, or the folder with all files that match the patterns; None if there is no such file."""
    try:
        if isinstance(names, str):
            return Path(hf_hub_download(repository, names))
        return Path(snapshot_download(repository, allow_patterns=names))
    except EntryNotFoundError as error:
        if error.__cause__ is not None and isinstance(error, FileNotFoundError):  # the hub is unreachable
            raise hub_error(repository, error) from None
    except (OSError, ValueError) as error:
        raise hub_error(repository, error) from None
    return None


def _untie_layers(model: Any, ranges: list[list[int]]) -> None:
    """PEFT's copies of a layer share their weights, but each has its own adapter."""
    for module in set(model.modules()) - {model.get_input_embeddings(), model.get_output_embeddings()}:
        for name, weight in list(module.named_parameters(recurse=False)):
            setattr(module, name, torch.nn.Parameter(weight.detach().clone()))
    if kinds := getattr(model.config, "layer_types", None):
        model.config.layer_types = [kind for first, end in ranges for kind in kinds[first:end]]


def _untie_if_adapted(model: Any) -> None:
    """Give a tied LM head its own weight if it or the embedding is adapted: merging one would change both."""
    tables = model.get_input_embeddings(), model.get_output_embeddings()
    if not any(list(table.children()) for table in tables):
        return
    shared = set(tables[0].parameters())
    for module in tables[1].modules():
        if (weight := module._parameters.get("weight")) is not None and weight in shared:
            module.weight = torch.nn.Parameter(weight.detach().clone())
    model.config.tie_word_embeddings = model.config.get_text_config().tie_word_embeddings = False

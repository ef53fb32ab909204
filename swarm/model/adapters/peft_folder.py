"""Reads a PEFT adapter from a folder or the hub, and merges it into its base model.

PEFT itself loads the adapter, so that its variants work too: DoRA, rank patterns, saved modules and trained tokens.
"""

import contextlib
import json
import re
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import hf_hub_download, snapshot_download, try_to_load_from_cache
from huggingface_hub.errors import EntryNotFoundError
from safetensors import SafetensorError, safe_open
from transformers import AutoTokenizer, PreTrainedModel, PreTrainedTokenizerBase

from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.errors import ConfigError, SwarmError, one_line
from swarm.host.libraries.bitsandbytes_import import import_bitsandbytes, import_peft
from swarm.host.libraries.installation import require
from swarm.host.store.run_store import RunStore
from swarm.model.adapters.folder_kind import MODEL_WEIGHTS, is_whole_model
from swarm.model.architecture import architecture, hub_error
from swarm.model.export.peft_adapter import CONFIG_FILE, WEIGHTS_FILE
from swarm.model.support.extras import composite_prefixes
from swarm.model.weights.pretrained import load_pretrained
from swarm.model.weights.safetensors_reader import download_weights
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
_NAME_BASE = f"set base_model_name_or_path in its {CONFIG_FILE}; chat, serve and evaluate also take --base or --home"
_LOAD_ERRORS = (OSError, ValueError, KeyError, TypeError, RuntimeError, ImportError, AttributeError, SafetensorError)


@dataclass(frozen=True)
class PeftAdapter:
    name: str
    """as the user gave it"""
    folder: Path
    base: str
    """folder or hub id"""
    revision: str | None
    settings: dict[str, Any]
    """the content of its config file"""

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
        try:
            with safe_open(self.folder / WEIGHTS_FILE, "pt") as tensors:
                shapes = {name: tensors.get_slice(name).get_shape() for name in list(tensors.keys())}
            prefixes = composite_prefixes(run, dequantizes="bitsandbytes")
            is_composite = any(new != old and new in name for old, new in prefixes.items() for name in shapes)
            download_weights(self.base, revision=self.revision)
            base: Any = load_pretrained(
                self.base, with_towers=is_composite, revision=self.revision, use_safetensors=True, device_map="cpu"
            )
            base = base.dequantize() if is_quantized else base
            self._add_tokens(base, shapes)
        except _LOAD_ERRORS as error:
            raise self._error(error) from None
        assert isinstance(base, PreTrainedModel)
        return base

    def _add_tokens(self, base: Any, shapes: dict[str, list[int]]) -> None:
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
        """Changes `base`. Raises ConfigError if the adapter does not fit it."""
        peft = import_peft()
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("error", message=".*missing adapter keys")  # they would stay untrained
                adapted = peft.PeftModel.from_pretrained(base, str(self.folder), torch_device="cpu")
            _untie_if_adapted(base)
            if ranges := self.settings.get("layer_replication"):
                _untie_layers(base, ranges)
            merged: PreTrainedModel = adapted.merge_and_unload(safe_merge=True)
        except (*_LOAD_ERRORS, UserWarning) as error:
            raise self._error(error) from None
        return merged

    def load_tokenizer(self) -> PreTrainedTokenizerBase:
        """The adapter's own tokenizer, or else that of its base. Raises ConfigError."""
        has_own = (self.folder / "tokenizer_config.json").is_file()
        source, revision = (str(self.folder), None) if has_own else (self.base, self.revision)
        try:
            tokenizer = AutoTokenizer.from_pretrained(source, revision=revision, trust_remote_code=False)
            if len(tokenizer) < 2 or tokenizer.eos_token_id is None:
                raise ValueError("neither has a tokenizer with an EOS token")
        except _LOAD_ERRORS as error:
            raise self._error(error) from None
        assert isinstance(tokenizer, PreTrainedTokenizerBase)
        if not (self.folder / "generation_config.json").is_file():
            tokenizer.name_or_path = self.base  # from where stop tokens and sampling settings are read
        return tokenizer

    def _error(self, error: Exception) -> ConfigError:
        return ConfigError(
            f"cannot load the adapter {self.name} onto {self.base}",
            why=one_line(error, whole=True),
            do="check that its files are complete, and that it was trained on this model",
        )


def find_adapter(source: str, *, base: str | None = None, trained_on: str | None = None) -> PeftAdapter | None:
    """The adapter in a folder or at a hub id; None if something else is there. `base` replaces the base that it names,
    and `trained_on` is used if it names none.
    Raises ConfigError for an adapter that cannot be used, and the errors of `hub_error`."""
    folder = Path(source).expanduser()
    if not folder.is_dir() and not is_path(source):
        folder = _download(source) or folder
    if not (folder / CONFIG_FILE).is_file() or is_whole_model(folder):
        return None
    what = f"cannot use the adapter {source}"
    try:
        config = dict(json.loads((folder / CONFIG_FILE).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(what, why=f"{CONFIG_FILE} is not valid: {one_line(error)}", do="get it again") from None
    if not (folder / WEIGHTS_FILE).is_file():
        raise ConfigError(what, why=f"it has no {WEIGHTS_FILE}", do="save it with PEFT's save_pretrained")
    if "num_virtual_tokens" in config or config.get("task_type") not in (None, "CAUSAL_LM"):
        why = f"it is of type {config.get('peft_type')}, for {config.get('task_type')}"
        raise ConfigError(what, why=why, do="use a LoRA adapter of a causal language model")
    named = base or config.get("base_model_name_or_path") or trained_on
    if not named or not isinstance(named, str):
        raise ConfigError(what, why="it does not name its base model", do=_NAME_BASE)
    revision = None if base or not config.get("revision") else str(config["revision"])
    return PeftAdapter(source, folder, str(Path(named).expanduser()), revision, config)


def _download(repository: str) -> Path | None:
    """The local copy of an adapter on the hub. A model that is in the cache costs no further request."""
    config = _fetch(repository, "config.json")
    is_absent = not isinstance(try_to_load_from_cache(repository, CONFIG_FILE), str | None)
    if config is not None and (is_absent or is_whole_model(config.parent)):
        return None
    with contextlib.suppress(*([SwarmError] if config else [])):  # a cached config is enough for a preview
        if _fetch(repository, CONFIG_FILE) and not (config and any(_fetch(repository, one) for one in MODEL_WEIGHTS)):
            return _fetch(repository, _HUB_FILES)
    return None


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

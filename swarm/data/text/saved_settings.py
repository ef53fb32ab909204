"""Compares the settings in two model folders, whichever versions of the libraries have saved them.

The files have version numbers, where they were loaded from, and the defaults of their time. So both folders are loaded
with today's libraries, and what those make of them is compared.
"""

import json
from pathlib import Path
from typing import Any

from transformers import AutoConfig, AutoTokenizer, GenerationConfig

from swarm.config.describe import flattened
from swarm.data.text.tokenizer_files import further_templates
from swarm.errors import ConfigError

_STAMPS = ("transformers_version", "name_or_path", "_from_model_config", "_commit_hash")
_CALL_OPTIONS = ("padding", "truncation")
"""A tokenizer keeps these from its last call"""


def has_same_settings(one: Path, other: Path, *, with_further_templates: bool = True) -> bool:
    """Whether both have the same tokenizer, config and generation settings. False if one cannot be loaded.
    `with_further_templates`: also compare those that transformers does not read."""

    def settings(folder: Path) -> str:
        return _settings(folder, further_templates(str(folder)) if with_further_templates else {})

    try:
        return settings(one) == settings(other)
    except OSError, ValueError, KeyError, TypeError, ImportError, ConfigError:
        return False


def _settings(folder: Path, templates: dict[str, str]) -> str:
    found: dict[str, Any] = {"tokenizer": _tokenizer(folder, templates)}
    if (folder / "config.json").is_file():
        found["config"] = AutoConfig.from_pretrained(folder, trust_remote_code=False).to_dict()
    if (folder / "generation_config.json").is_file():
        found["generation"] = GenerationConfig.from_pretrained(folder).to_dict()
    values = {key: value for key, value in flattened(found) if not key.endswith(_STAMPS)}
    return json.dumps(values, sort_keys=True, default=str)


def _tokenizer(folder: Path, further: dict[str, str]) -> list[Any]:
    tokenizer = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    rules = json.loads(tokenizer.backend_tokenizer.to_str()) if tokenizer.is_fast else {}
    rules = {key: value for key, value in rules.items() if key not in _CALL_OPTIONS}
    own = tokenizer.chat_template
    templates = (own if isinstance(own, dict) else {"default": own}) | further
    return [tokenizer.get_vocab(), rules, tokenizer.special_tokens_map, templates]

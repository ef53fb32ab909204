"""Adjusts the settings files of an export for inference, in any program that reads Hugging Face folders.

Training disables the cache, and transformers writes keys for its newest version. Older versions, vLLM and llama.cpp's
converter read the same files, so some keys are written under the names that all of them accept.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from swarm.model.export.legacy_keys import with_legacy_keys

TOKENIZER_FILE = "tokenizer_config.json"
GENERATION_FILE = "generation_config.json"
OF_THIS_MACHINE = ("backend", "is_local", "local_files_only", "vocab_file")
"""Keys in which transformers records how it loaded a tokenizer."""


def for_use(folder: Path, tokenizer: PreTrainedTokenizerBase, generation: Mapping[str, Any]) -> None:
    """Rewrite the settings of the model and the tokenizer in `folder`.

    `generation`: the generation_config.json of the model that this one was trained from; empty if there is none."""
    eos = tokenizer.eos_token_id
    bos = eos if tokenizer.bos_token_id is None else tokenizer.bos_token_id
    for path in (folder / "config.json", folder / GENERATION_FILE):
        if not path.exists():
            continue
        values = _read(path)
        for part in (values, values.get("text_config") or {}):
            part["use_cache"] = True
        # documents end with the tokenizer's end token; with the default of the model class (50256 for GPT-J, whatever
        # the vocabulary) generate() would never stop. A list is kept: chat models stop at several tokens
        for key, token in (("eos_token_id", eos), ("bos_token_id", bos)):
            if not isinstance(values.get(key), list):
                values[key] = token
        if path.name == GENERATION_FILE:
            values |= {key: value for key, value in generation.items() if key not in values and key[0] != "_"}
            values["eos_token_id"] = stop_tokens(values["eos_token_id"], generation.get("eos_token_id"))
            if values.get("pad_token_id") is None:
                values["pad_token_id"] = eos  # otherwise generate() warns at each call that it uses it
        _write(path, values if path.name == GENERATION_FILE else with_legacy_keys(values))
    if (folder / TOKENIZER_FILE).exists():
        _write(folder / TOKENIZER_FILE, _tokenizer_settings(_read(folder / TOKENIZER_FILE), tokenizer))


def _tokenizer_settings(values: dict[str, Any], tokenizer: PreTrainedTokenizerBase) -> dict[str, Any]:
    values = {key: value for key, value in values.items() if key not in OF_THIS_MACHINE}
    if values.get("tokenizer_class") == "TokenizersBackend":  # transformers 4 knows the same class by this name only
        values["tokenizer_class"] = "PreTrainedTokenizerFast"
    if isinstance(values.get("extra_special_tokens"), list):
        values["additional_special_tokens"] = values.pop("extra_special_tokens")
    if isinstance(tokenizer.chat_template, str):  # Ollama's import does not read chat_template.jinja
        values["chat_template"] = tokenizer.chat_template
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is not None and backend.post_processor is None:
        values["add_bos_token"] = False  # llama.cpp's default is to begin each text with a start token
    values["added_tokens_decoder"] = {  # llama.cpp's converter looks for chat markers here
        str(token): {
            "content": added.content,
            "lstrip": added.lstrip,
            "normalized": added.normalized,
            "rstrip": added.rstrip,
            "single_word": added.single_word,
            "special": added.special,
        }
        for token, added in sorted(tokenizer.added_tokens_decoder.items())
    }
    return values


def stop_tokens(*tokens: int | list[int] | None) -> int | list[int]:
    """The given stop tokens without duplicates."""
    found = list(
        dict.fromkeys(
            token for group in tokens if group is not None for token in (group if isinstance(group, list) else [group])
        )
    )
    return found[0] if len(found) == 1 else found


def _read(path: Path) -> dict[str, Any]:
    return dict(json.loads(path.read_text(encoding="utf-8")))


def _write(path: Path, values: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(values, indent=2, sort_keys=True, ensure_ascii=False) + "\n", encoding="utf-8")

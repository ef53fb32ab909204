"""The tokens at which an answer ends."""

import json
from pathlib import Path
from typing import Any

from huggingface_hub import hf_hub_download, try_to_load_from_cache
from huggingface_hub.errors import HfHubHTTPError
from transformers import PreTrainedTokenizerBase

from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.template_traits import PROBE_TOOLS


def stop_ids(tokenizer: PreTrainedTokenizerBase) -> frozenset[int]:
    """The tokens at which `generate` stops, and those with which training ends a text, a turn and a call.

    The model's settings are read from beside its tokenizer. Only special tokens count, since a config may keep the
    default ids of its architecture."""
    settings = read_model_settings(tokenizer, "generation_config.json") or read_model_settings(tokenizer, "config.json")
    listed = settings.get("eos_token_id")
    special = [
        token
        for token in (listed if isinstance(listed, list) else [listed])
        if isinstance(token, int) and token in tokenizer.added_tokens_decoder
    ]
    template = ChatTemplate(tokenizer)
    ends = template.end_of_turn(), template.end_of_turn(PROBE_TOOLS), template.end_of_call()
    return frozenset(token for token in (*special, tokenizer.eos_token_id, *ends) if isinstance(token, int))


def read_model_settings(tokenizer: PreTrainedTokenizerBase, name: str) -> dict[str, Any]:
    """Read a JSON file of the tokenizer's model. Empty if there is no such file, or if the hub is unreachable."""
    source = str(tokenizer.name_or_path)
    try:
        if not source or Path(source).is_dir():
            file = source and str(Path(source, name))
        else:  # the cache also remembers which files do not exist
            file = try_to_load_from_cache(source, name) or hf_hub_download(source, name)
        settings = json.loads(Path(file).read_bytes()) if file and isinstance(file, str) else {}
    except OSError, ValueError, HfHubHTTPError:
        return {}
    return settings if isinstance(settings, dict) else {}

"""What a model's architecture allows, as the trial of its own config has found (`support/trial.py`).

Everything that depends on the family asks here, so that a plan, a preview, a peer and an export have the same answer.
"""

from __future__ import annotations

import json
import threading
from dataclasses import dataclass
from typing import Any, NamedTuple

from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, PreTrainedConfig

IRRELEVANT_KEYS = frozenset(
    {"_name_or_path", "architectures", "dtype", "output_router_logits", "tie_word_embeddings", "use_cache"}
)
"""Loading or preparing a model changes these keys of its config, but not the result of its trial"""


class LmHead(NamedTuple):
    """The logits are `cap * tanh(lm_head(scale * hidden) / cap)`, where `hidden` is the output of the base model."""

    scale: float = 1.0
    cap: float | None = None


@dataclass(frozen=True)
class Structure:
    """Each default is the choice that is safe for any model."""

    failure: str = ""
    """why the model cannot be trained at all"""
    is_causal: bool = False
    keeps_loaded_weights: bool = False
    """the family's initialization does not write to matrices that were loaded"""
    obeys_masks: bool = False
    """a mask and position ids separate the texts of a row, and can make a prefix bidirectional"""
    passes_masks_on: bool = False
    """only `scaled_dot_product_attention` reads the mask, so a `PackedMask` never needs its values"""
    separates_texts: bool = False
    """each text of a packed row is computed as it would be alone, with a mask or by unpacking"""
    chunk_tokens: int = 1
    """some layers pad each sequence to a multiple of this length"""
    lm_head: LmHead | None = None
    """None if the loss cannot be computed in chunks"""
    takes_trees: bool = False
    """rows can be computed as their prefix trees (`compute/compact_rows.py`)"""
    has_stages: bool = False
    """the blocks can be computed one by one from hidden states alone, as in stages and turns"""
    scales_inputs: bool = False
    """the model changes `inputs_embeds` before its first block, as Granite does"""
    takes_compact_tables: bool = False
    """the embedding and the LM head can stay in bfloat16 (`base/tables.py`)"""


_known: dict[str, Structure] = {}
_lock = threading.RLock()


def structure_of(model: Any) -> Structure:
    """The structure of a model, of a stage's model, or of a config. Each architecture is tried once in a process."""
    if isinstance(model, PreTrainedConfig):
        return _tried(model)
    if "structure" not in vars(model):
        assume_structure(model, _tried(model.config))
    found: Structure = vars(model)["structure"]
    return found


def assume_structure(model: Any, structure: Structure) -> None:
    vars(model)["structure"] = structure


def _tried(config: PreTrainedConfig) -> Structure:
    from swarm.model.support.trial import try_structure  # it imports the code that it tries, which imports this module

    values = {key: value for key, value in config.get_text_config().to_dict().items() if key not in IRRELEVANT_KEYS}
    kind = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)
    key = json.dumps([str(kind), config._attn_implementation == "eager", values], default=str)
    with _lock:
        if key not in _known:
            _known[key] = try_structure(config)
        return _known[key]

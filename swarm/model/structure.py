"""What a model's architecture allows, as the trial of its own config has found (`support/trial.py`).

Everything that depends on the family asks here, so that a plan, a preview, a peer and an export have the same answer.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

from transformers import PreTrainedConfig

ATTENTION = {"full_attention", "sliding_attention", "chunked_attention"}
"""Layer types that obey a mask. Others (convolutions, state-space layers) carry a state along the row."""


class LmHead(NamedTuple):
    """The logits are `cap * tanh(lm_head(scale * hidden) / cap)`, where `hidden` is the output of the base model."""

    scale: float = 1.0
    cap: float | None = None


@dataclass(frozen=True)
class Structure:
    """What a trial has found that an architecture supports. Each default is the choice that is safe for any model."""

    failure: str = ""
    """Why the model cannot be trained at all"""
    is_causal: bool = False
    keeps_loaded_weights: bool = False
    """Whether the family's initialization does not write to matrices that were loaded"""
    obeys_masks: bool = False
    """Whether a mask and position ids separate the texts of a row, and can make a prefix bidirectional"""
    passes_masks_on: bool = False
    """Whether only `scaled_dot_product_attention` reads the mask, so that a `PackedMask` never needs its values"""
    counts_from_zero: bool = False
    """Whether the tokens of a row without position ids get the positions 0, 1, 2 and so on"""
    separates_texts: bool = False
    """Whether each text of a packed row is computed as it would be alone, with a mask or by unpacking"""
    chunk_tokens: int = 1
    """Some layers pad each sequence to a multiple of this length"""
    lm_head: LmHead | None = None
    """The LM head, or None if the loss cannot be computed in chunks"""
    takes_trees: bool = False
    """Whether rows can be computed as their prefix trees (`compute/compact_rows.py`)"""
    has_stages: bool = False
    """Whether the blocks can be computed one by one from hidden states alone, as stages and offloading need"""
    scales_inputs: bool = False
    """Whether the model changes `inputs_embeds` before its first block, as Granite does"""
    takes_compact_tables: bool = False
    """Whether the embedding and the LM head can stay in bfloat16 (`base/tables.py`)"""


def structure_of(model: Any) -> Structure:
    """The structure of a model or of a stage's model, which has got it from `with_structure` or `assume_structure`."""
    found: Structure = model.structure
    return found


def assume_structure(model: Any, structure: Structure) -> None:
    vars(model)["structure"] = structure


def longest_packed_row(model: Any) -> int | None:
    """The longest row in which a mask can separate any segments. None: no limit; 0: a mask cannot separate them."""
    text = model.config.get_text_config()
    kinds = set(getattr(text, "layer_types", None) or ())
    if kinds - ATTENTION or not structure_of(model).obeys_masks:
        return 0
    return _attention_window(text, kinds) or None


def _attention_window(text: PreTrainedConfig, kinds: set[str]) -> int:
    """The smallest attention window of any layer, in tokens; 0 if there is no window."""
    if kinds == {"full_attention"} or not getattr(text, "use_sliding_window", True):
        return 0
    found = [getattr(text, name, None) for name in ("sliding_window", "attention_chunk_size")]
    return min((size for size in found if isinstance(size, int) and size), default=0)

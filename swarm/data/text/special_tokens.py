"""Token ids that stand for no text: the end of a document, UL2's modes, and the sentinels in place of masked spans.

They use rows of the model's embedding that no text needs, so nothing is added to the model. GPT-J has 50,400 rows for
50,257 tokens, and its tokenizer calls the other 143 <|extratoken_1..143|>; "bytes" with 320 rows has 63 to spare. If a
tokenizer has tokens with the names of the modes, as that of an exported model does, those are used.
"""

import re
from dataclasses import dataclass, replace

from transformers import PreTrainedTokenizerBase

from swarm.config import SourceConfig

S2S, NLU, NLG = MODES = ("[S2S]", "[NLU]", "[NLG]")
"""UL2's modes (https://arxiv.org/abs/2205.05131): continue a text; short masked spans; long or many masked spans"""
UNUSED_TOKEN_PATTERN = re.compile(r"<\|?(extratoken|extra_id|sentinel)_\d+\|?>")
"""Matches tokens that no text uses: reserved ones, and those that `names` creates."""
DOCUMENT_SEPARATORS = ("<|endoftext|>", "<|end_of_text|>", "<eos>", "<EOS_TOKEN>", "</s>")


def document_separator(tokenizer: PreTrainedTokenizerBase, source: SourceConfig | None = None) -> int:
    """The token that ends a document. Many chat models name the end of a turn as their `eos_token`, but still have the
    separator of their pretraining. With a `source`, the token that ends its samples."""
    applies = source is None or source.format == "text"
    if applies and tokenizer.eos_token not in DOCUMENT_SEPARATORS and tokenizer.chat_template:
        added = tokenizer.get_added_vocab()
        for name in DOCUMENT_SEPARATORS:
            if name in added:
                return int(added[name])
    return int(tokenizer.eos_token_id)


@dataclass(frozen=True)
class SpecialTokens:
    end: int
    """The end-of-text token, also used for padding."""
    modes: tuple[int, ...] = ()
    """The ids of [S2S], [NLU] and [NLG]; empty if the vocabulary has no spare rows."""
    sentinels: tuple[int, ...] = ()
    """The n-th id replaces the n-th masked span of an example."""

    @classmethod
    def of(cls, tokenizer: PreTrainedTokenizerBase, vocabulary: int) -> SpecialTokens:
        """Find a tokenizer's special tokens. `vocabulary`: rows of the model's embedding. Without spare rows there are
        no modes and no sentinels; `make_objective` then refuses the objectives that need them."""
        assert isinstance(tokenizer.eos_token_id, int), "load_tokenizer checks it"
        known = tokenizer.get_vocab()
        beyond = range(max(known.values()) + 1, vocabulary)
        spare = sorted(
            number for name, number in known.items() if UNUSED_TOKEN_PATTERN.fullmatch(name) and number < vocabulary
        )
        spare += beyond
        named = tuple(known[mode] for mode in MODES if mode in known)
        if len(named) < len(MODES):
            named = tuple(spare[: len(MODES)])
            spare = spare[len(MODES) :]
        if len(named) < len(MODES):
            return cls(tokenizer.eos_token_id)
        return cls(tokenizer.eos_token_id, named, tuple(spare))

    def for_source(self, source: SourceConfig, tokenizer: PreTrainedTokenizerBase) -> SpecialTokens:
        return replace(self, end=document_separator(tokenizer, source))

    @property
    def names(self) -> dict[int, str]:
        """Names for the tokenizer of an exported model: id -> name, lowest id first."""
        sentinels = {token: f"<|sentinel_{number}|>" for number, token in enumerate(self.sentinels)}
        return dict(sorted({**dict(zip(self.modes, MODES, strict=False)), **sentinels}.items()))

"""Adapters for a frozen model. Part of the run config (`swarm/config/run.py`). Standard library only."""

import re
from dataclasses import dataclass, field

from swarm.config.reader import need, short_repr

MAX_VOCABULARY = 2**21


@dataclass(frozen=True)
class LoraConfig:
    """Small adapters are trained, averaged and downloaded; the model itself is a frozen base that each peer reads for
    itself (swarm/model/lora.py)."""

    rank: int = 16
    """Rank of each adapter. More can learn more, and costs more traffic and memory"""
    alpha: float = 32.0
    """Scale of the adapters: their output is multiplied by `alpha` / `rank`"""
    targets: list[str] = field(default_factory=list)
    """Linear layers that get an adapter, by the last part of their names, such as `q_proj`. Default: all in the
    blocks"""
    base: str = "nf4"
    """Format of the frozen matrices: `nf4` (4.25 bits per weight), `bf16` or `fp32`"""
    correction_rank: int | None = None
    """Rank of a frozen correction beside each matrix, which keeps an earlier training on a rounded base; 0: none.
    Default: the peer that starts the run chooses it, and takes a wider `base` if rounding would undo a training"""
    expert_rank: int | None = None
    """Rank of the adapter of each expert in a mixture of experts; 0: none. Default: the peer that
    starts the run fills in `rank` divided by the number of experts that a token uses"""
    tokens: list[int] | None = None
    """Ids of tokens whose rows in the embedding and the head are trained too. Default: the peer that
    starts the run fills in the markers and added tokens that the run uses and the model has never learned"""
    token_ranges: list[tuple[int, int]] | None = None
    """The same as ranges `[first, end]` that exclude their end, for many tokens"""

    @property
    def token_ids(self) -> list[int]:
        """The ids in `tokens` and `token_ranges`, each once."""
        in_ranges = (token for first, end in self.token_ranges or () for token in range(first, end))
        return list(dict.fromkeys([*(self.tokens or ()), *in_ranges]))

    def __post_init__(self) -> None:
        need(1 <= self.rank <= 1024, "model.lora.rank must be 1 to 1024")
        need(0 < self.alpha <= 1e6, "model.lora.alpha must be over 0 and at most a million")
        known = self.base in ("nf4", "bf16", "fp32")
        need(known, "model.lora.base must be one of nf4, bf16, fp32", f"got {short_repr(self.base)}")
        named = all(re.fullmatch(r"[A-Za-z0-9_]{1,64}", name) for name in self.targets)
        need(named, "model.lora.targets must be names of layers, such as q_proj", f"got {short_repr(self.targets)}")
        need(len(set(self.targets)) == len(self.targets), "model.lora.targets has a duplicate name")
        need(0 <= (self.expert_rank or 0) <= 1024, "model.lora.expert_rank must be 0 to 1024")
        need(0 <= (self.correction_rank or 0) <= 1024, "model.lora.correction_rank must be 0 to 1024")
        tokens = self.tokens or []
        are_ids = len(set(tokens)) == len(tokens) and all(token >= 0 for token in tokens)
        need(are_ids, "model.lora.tokens must be token ids, each once", f"got {short_repr(tokens)}")
        ranges = self.token_ranges or ()
        edges = [0, *(edge for pair in ranges for edge in pair), MAX_VOCABULARY]
        need(edges == sorted(edges), f"model.lora.token_ranges must ascend from 0 to at most {MAX_VOCABULARY}")

"""The names and shapes of the tensors in a fragment: all that averaging knows of a model."""

from dataclasses import dataclass


@dataclass(frozen=True)
class TensorSpec:
    name: str
    """The name in `model.named_parameters()`."""
    shape: tuple[int, ...]
    needs_more_bits: bool
    """Whether it is sent with more bits: true for norms and biases (fewer than 2 dimensions), and for embeddings unless
    the run turns that off, but not for the LM head."""
    is_hidden_matrix: bool = False
    """Whether it is a matrix in a block, which Muon can train."""
    is_by_token: bool = False
    """Whether it has a row or a value for each token: the embedding, the LM head and its bias."""
    is_lm_head: bool = False
    """Whether it is the weight or the bias of the LM head."""
    block: int = 0
    """Its block. Tensors before the blocks belong to the first one, and those after them to the last."""


@dataclass(frozen=True)
class FragmentSpec:
    index: int
    blocks: tuple[int, int]
    """The half-open range of its blocks."""
    tensors: tuple[TensorSpec, ...]
    """Sorted by name."""

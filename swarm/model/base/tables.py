"""The embedding and LM head of a frozen base, whose values are rounded to bfloat16 unless the base is fp32.

Small tables are stored in the peer's compute dtype. Large ones stay in bfloat16, and only the rows in use are
converted: the two tables of Llama-3-8B would take 4.2 GB in fp32, more than all of its NF4 matrices.
They remain parameters of their own modules, so names, fragments and digests do not depend on this.
"""

import copy
import functools
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from swarm.model.base import frozen_matrix
from swarm.model.base.streaming import StreamableModule
from swarm.model.compute.split_bf16 import value_ranges
from swarm.model.fragments import find_blocks
from swarm.model.structure import structure_of

COMPACT_TABLE_VALUES = 2**25
"""A smaller table would save less than 67 MB, and is not worth a conversion in each step"""


def keep_large_tables_compact(model: Any) -> None:
    """Keep the large tables of a model or stage in bfloat16, whatever dtype they compute in, if its family allows."""
    for table in (model.get_input_embeddings(), model.get_output_embeddings()):
        is_large = isinstance(table, (nn.Embedding, nn.Linear)) and table.weight.numel() >= COMPACT_TABLE_VALUES
        if is_large and structure_of(model).takes_compact_tables:
            make_compact(model, table)


def make_compact(model: Any, table: nn.Module) -> None:
    if isinstance(table, nn.Embedding):
        vars(table)["first_block"] = model.get_submodule(find_blocks(model)[0])[0]  # not as a submodule
    kind: type = type(table)
    table.__class__ = _compact_class(kind)


def compact_weights(model: Any) -> set[torch.Tensor]:
    """The weights of the tables that stay in bfloat16."""
    return {module.weight for module in model.modules() if isinstance(module, (_CompactEmbedding, _CompactLmHead))}


def activation_dtype(model: Any) -> torch.dtype:
    """The dtype of a model's hidden states. `model.dtype` is that of the embedding, which may be a compact table."""
    embedding = model.get_input_embeddings()
    dtype: torch.dtype = embedding.output_dtype() if isinstance(embedding, _CompactEmbedding) else model.dtype
    return dtype


def embedding_with_rows(embedding: nn.Module, rows: torch.Tensor) -> Any:
    """A copy of the module whose table is `rows`, so that it takes their positions in place of token ids."""
    small = copy.copy(embedding)
    vars(small).update(_parameters={"weight": rows}, padding_idx=None)
    return small


def table_names(model: Any) -> tuple[str, str] | None:
    """The names of the weights of the embedding and the head of a whole model; None if it has no head."""
    names = {module: name for name, module in model.named_modules()}
    lm_head = model.get_output_embeddings()
    return None if lm_head is None else (f"{names[model.get_input_embeddings()]}.weight", f"{names[lm_head]}.weight")


def have_equal_values(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Compute `torch.equal` for tensors that may be on different devices, without a second copy of either."""
    if (one.shape, one.dtype) != (other.shape, other.dtype):
        return False
    one, other = one.detach().reshape(-1), other.detach().reshape(-1)
    return all(torch.equal(one[start:end], other[start:end].to(one.device)) for start, end in value_ranges(one))


@functools.cache
def _compact_class(kind: type) -> type:
    """A subclass, as in `torch.nn.utils.parametrize`, since a family may have its own kind of embedding."""
    return type(kind.__name__, (_CompactLmHead if issubclass(kind, nn.Linear) else _CompactEmbedding, kind), {})


class _CompactLmHead(StreamableModule):
    weight: torch.Tensor

    def forward(self: Any, hidden: torch.Tensor) -> Any:
        if self.weight.requires_grad:  # a copy with merged adapters is an ordinary model again
            return super().forward(hidden)
        return frozen_matrix.linear(hidden, frozen_matrix.plain_matrix(self.weight), self.bias)


class _CompactEmbedding(nn.Module):
    weight: torch.Tensor
    first_block: nn.Module

    def forward(self: Any, ids: torch.Tensor) -> Any:
        """Run the family's own forward, which may scale its result, on only the rows of `ids`, converted."""
        dtype = self.output_dtype()
        if self.weight.dtype == dtype:
            return super().forward(ids)
        rows = functional.embedding(ids.flatten(), self.weight).to(dtype)
        return embedding_with_rows(self, rows).forward(torch.arange(len(rows), device=ids.device).view(ids.shape))

    def output_dtype(self) -> torch.dtype:
        """The dtype of the first block's norms. Its adapters may have a higher precision."""
        floats = [parameter for parameter in self.first_block.parameters() if parameter.is_floating_point()]
        return next((parameter for parameter in floats if not parameter.requires_grad), floats[0]).dtype

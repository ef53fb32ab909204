"""Inference with weights that are read one layer at a time, for a model of which no further copy fits in memory.

Many rows pass a layer before the next one is read. Of the embedding only the needed rows are read, and the LM head
passes in slices. Generation works too, but reads all weights again for each token.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.host.hardware.reading_memory import HEAD_SLICE_ROWS, HEAD_TARGETS, pass_tokens
from swarm.inference.local_model import LocalModel
from swarm.model.chunked_loss import capped
from swarm.model.compute.segment_attention import IGNORED, attention_inputs, targets_of
from swarm.model.fragments import find_blocks
from swarm.model.skeleton import build_skeleton
from swarm.model.stage import Stage
from swarm.model.structure import structure_of
from swarm.model.tensors import share_tensors
from swarm.model.weights.weight_slices import ReadValues, read_into

EMBEDDING_GROUP_ROWS = 128
"""Needed rows within such a group are read together, since each read of a state in files has a fixed cost"""


class Predicted(NamedTuple):
    """One value for each target."""

    log_probs: torch.Tensor
    greedy_ids: torch.Tensor


class LayerwiseModel(LocalModel):
    """The model of a run that trains all weights.

    `tensors` has those that are not trained, on any device. `read` gives the others."""

    def __init__(
        self,
        run: RunConfig,
        tensors: Mapping[str, torch.Tensor],
        read: ReadValues,
        device: torch.device,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        super().__init__(build_skeleton(run))
        model = self._model
        self.read_s = 0.0
        """The time that the last complete call of `predict` spent reading weights"""
        self._total_read_s = 0.0
        self.max_tokens = pass_tokens(model.config.get_text_config().hidden_size * dtype.itemsize)
        """For one call of `predict`, which keeps the hidden states of all its rows"""
        self.call_modules: Callable[[Callable[[], None]], None] = lambda compute: compute()
        """Runs the work of one block in `predict`, after its weights were read. See `reads_between_blocks`"""
        self._read = read
        self._absent = torch.full((), torch.nan, dtype=dtype, device=device)
        trained = {name: one for name, one in model.named_parameters(remove_duplicate=False) if one.requires_grad}
        share_tensors(model, {name: one.to(device) for name, one in tensors.items() if name not in trained})
        share_tensors(
            model, {name: nn.Parameter(self._absent.expand(one.shape), False) for name, one in trained.items()}
        )
        self._unread = {one: name for name, one in model.named_parameters() if name in trained}
        prefix, num_blocks = find_blocks(model)
        self._blocks = model.get_submodule(prefix)
        self._is_staged = run.fragments > 1 and structure_of(model).has_stages
        self._stage = Stage(model, 0, num_blocks)
        self._lm_head = model.get_output_embeddings()
        self._lm_head_form = structure_of(model).lm_head
        self._read_on_demand()

    @property
    def reads_between_blocks(self) -> bool:
        """Whether `predict` calls modules only through `call_modules`, and reads nearly all weights outside of it."""
        return self._is_staged and self._lm_head_form is not None

    def predict(self, batches: Sequence[Batch], num_tokens: int, between: Callable[[], None]) -> Predicted:
        """Compute the predictions for the targets of all batches, in order. `num_tokens`: the size of the tokenizer.
        `between` is called often, and may raise to abort."""
        earlier_read_s = self._total_read_s
        device = self._absent.device
        following = [targets_of(batch.tokens, batch.segments)[:, 1:].to(device) for batch in batches]
        form = self._lm_head_form
        hidden = []
        found = []
        for ids, outputs in zip(following, self._outputs(batches, between), strict=True):
            outputs = outputs[:, :-1][ids != IGNORED]
            if form is not None:
                hidden.append(outputs.to(self._absent.dtype) * form.scale)
            else:
                found.append(_Softmax(ids[ids != IGNORED], num_tokens))
                found[-1].add(0, outputs)
        if form is not None:
            targets = torch.cat([ids[ids != IGNORED] for ids in following])
            found = [_Softmax(ids, num_tokens) for ids in torch.split(targets, HEAD_TARGETS)]
            hidden = [*torch.split(torch.cat(hidden), HEAD_TARGETS)]
            for start, weight, bias in self._lm_head_slices():
                between()
                for softmax, inputs in zip(found, hidden, strict=True):
                    softmax.add(start, capped(functional.linear(inputs, weight, bias), form.cap))
        self.read_s = self._total_read_s - earlier_read_s
        return Predicted(
            torch.cat([one.right - one.total for one in found]).cpu(), torch.cat([one.greedy for one in found]).cpu()
        )

    def _outputs(self, batches: Sequence[Batch], between: Callable[[], None]) -> Iterator[torch.Tensor]:
        """The model's output for each batch. A family that cannot be cut reads its blocks again for each."""
        values = [batch.tokens.to(self._absent.device) for batch in batches]
        num_blocks = len(self._blocks)
        if not self._is_staged:
            for batch in batches:
                between()
                yield self._forward(batch, values.pop(0), 0, num_blocks)
            return

        def pass_block(block: int) -> None:
            for index, batch in enumerate(batches):
                between()
                values[index] = self._forward(batch, values[index], block, block + 1)

        ends_in_logits = self._lm_head_form is None
        for block in range(num_blocks - ends_in_logits):
            with self._loaded(self._blocks[block]):
                self.call_modules(functools.partial(pass_block, block))
        if not ends_in_logits:
            yield from (values.pop(0) for _ in batches)
            return
        with self._loaded(self._blocks[-1]):  # logits are large, so only those of one batch exist at a time
            for batch in batches:
                between()
                yield self._forward(batch, values.pop(0), num_blocks - 1, num_blocks)

    def _forward(self, batch: Batch, values: torch.Tensor, start: int, end: int) -> torch.Tensor:
        """Pass a batch's tokens or hidden states through the blocks [start, end)."""
        inputs = attention_inputs(batch.segments, dtype=self._absent.dtype, device=self._absent.device)
        inputs["skips_lm_head"] = self._lm_head_form is not None
        with torch.no_grad():
            outputs: torch.Tensor = self._stage(values, start=start, end=end, **inputs)
        return outputs

    def _read_on_demand(self) -> None:
        """Make the blocks, embeddings and head read their weights when they are called, and read the few others now."""
        on_demand = set(self._blocks.parameters())
        for block in self._blocks:
            block.forward = functools.partial(self._call_block, block, block.forward)
        kind = type(self._model.get_input_embeddings())
        for module in self._model.modules():
            if type(module) is kind and isinstance(module, nn.Embedding) and module.weight not in on_demand:
                on_demand.add(module.weight)
                module.padding_idx = None  # it only affects gradients, and may exceed the rows that are read
                vars(module)["forward"] = functools.partial(self._embed, module.weight, module.forward)
        if type(self._lm_head) is nn.Linear:
            on_demand.add(self._lm_head.weight)
            vars(self._lm_head)["forward"] = self._logits
        for parameter in self._unread.keys() - on_demand:
            parameter.data = self._values(self._unread.pop(parameter), parameter.shape)

    @contextlib.contextmanager
    def _loaded(self, block: nn.Module) -> Iterator[None]:
        names = {one: self._unread.pop(one) for one in block.parameters() if one in self._unread}
        try:
            for parameter, name in names.items():
                parameter.data = self._values(name, parameter.shape)
            yield
        finally:
            for parameter in names:
                parameter.data = self._absent.expand(parameter.shape)
            self._unread |= names

    def _call_block(self, block: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with self._loaded(block):
            return forward(*args, **kwargs)

    def _embed(self, weight: torch.Tensor, forward: Callable[..., torch.Tensor], ids: torch.Tensor) -> torch.Tensor:
        """Calls the module's own `forward`, which may scale its rows, on a table of only those that `ids` name."""
        if weight not in self._unread:
            return forward(ids)
        rows, places = torch.unique(ids.cpu(), return_inverse=True)
        counts = torch.unique(rows // EMBEDDING_GROUP_ROWS, return_counts=True)[1]
        table = [
            self._rows(weight, int(group[0]), int(group[-1]) + 1)[(group - group[0]).to(weight.device)]
            for group in torch.split(rows, counts.tolist())
        ]
        absent = weight.data
        weight.data = torch.cat(table)
        try:
            return forward(places.to(ids.device))
        finally:
            weight.data = absent

    def _logits(self, hidden: torch.Tensor) -> torch.Tensor:
        return torch.cat([functional.linear(hidden, weight, bias) for _, weight, bias in self._lm_head_slices()], -1)

    def _lm_head_slices(self) -> Iterator[tuple[int, torch.Tensor, torch.Tensor | None]]:
        """(first token, weight, bias)."""
        weight = self._lm_head.weight
        bias = self._lm_head.bias
        for start in range(0, len(weight), HEAD_SLICE_ROWS):
            end = min(len(weight), start + HEAD_SLICE_ROWS)
            yield start, self._rows(weight, start, end), None if bias is None else bias[start:end]

    def _rows(self, weight: torch.Tensor, first: int, end: int) -> torch.Tensor:
        width = weight.shape[1]
        with self._timed():
            return self._read(self._unread[weight], first * width, end * width).view(-1, width).to(self._absent)

    def _values(self, name: str, shape: torch.Size) -> torch.Tensor:
        with self._timed():
            if self._absent.is_cpu and self._absent.dtype == torch.float32:  # a state in memory needs no copy
                return self._read(name, 0, shape.numel()).view(shape)
            values = self._absent.new_empty(shape)
            read_into(values, self._read, name)
            return values

    @contextlib.contextmanager
    def _timed(self) -> Iterator[None]:
        began = time.monotonic()
        yield
        self._total_read_s += time.monotonic() - began


class _Softmax:
    """Accumulates the logits of some targets over consecutive slices of the vocabulary."""

    def __init__(self, ids: torch.Tensor, num_tokens: int) -> None:
        self._ids = ids
        self._num_tokens = num_tokens
        self.total = self.right = self._largest = torch.full(ids.shape, -torch.inf, device=ids.device)
        self.greedy = torch.zeros_like(ids)

    def add(self, start: int, logits: torch.Tensor) -> None:
        logits = logits.float()
        self.total = torch.logaddexp(self.total, logits.logsumexp(1))
        # the last slice that begins at or before an id is the one that has it
        columns = (self._ids - start).clamp(0, logits.shape[1] - 1)
        self.right = torch.where(self._ids >= start, logits.gather(1, columns[:, None])[:, 0], self.right)
        if start < self._num_tokens:
            largest, ids = logits[:, : self._num_tokens - start].max(1)
            self.greedy = torch.where(largest > self._largest, ids + start, self.greedy)
            self._largest = torch.maximum(largest, self._largest)

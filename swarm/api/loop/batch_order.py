"""Recognizes two starts of a script that read their data in the same order.

swarm never sees a loop's data, but it sees the inputs of the model. A *track* has a short hash of the first row of one
input in each of the first training passes. Peers that shuffle share some of these rows by chance, but not in the same
order. A batch that is n times as large, or divided among n ranks, begins with every n-th of the same rows.
"""

import contextlib
import hashlib
import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from swarm.api.loop.data_evidence import can_be_probed, trained_module
from swarm.api.loop.loop_notes import HASH_BYTES, MAX_PASSES, MAX_TRACKS

SAME_ROWS = 12
"""By chance, this many rows are in the same order once in 479 million comparisons"""


class _UncopiedHook:
    """A copy or a pickle of the model gets a hook that does nothing, and that can be loaded without swarm."""

    def __init__(self, hook: Callable[..., None]) -> None:
        self._hook = hook

    def __call__(self, *arguments: Any) -> None:
        if not torch.compiler.is_compiling():
            self._hook(*arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (contextlib.nullcontext(), "__exit__")


class FirstRows:
    """Collects the tracks with hooks. The first one is that of the largest input.

    The last one has the class whose output has the lowest gradient in each row. That is a classifier's label, which
    stays the same if the inputs are augmented at random."""

    def __init__(self, salt: bytes) -> None:
        self.passes = 0
        self.has_come_round = False
        """Whether a later step has had the first row again, so that the loop has read all its data"""
        self._salt = salt
        self._inputs: list[list[int]] = []
        self._labels: list[int] = []
        self._hooks: dict[nn.Module, contextlib.ExitStack] = {}
        self._largest_first: list[int] = []
        self._first_row = torch.empty(0)
        self._is_first_step = True
        self._is_repeated = torch.tensor(False)

    @property
    def tracks(self) -> list[list[int]]:
        return [list(track) for track in (*self._inputs, self._labels)]

    def watch(self, model: nn.Module, hooks: contextlib.ExitStack) -> None:
        """Add hooks to the model and to its main parts, since a script may call only those. The first module that it
        trains keeps them, until `hooks` closes."""
        trained = trained_module(model)
        before, after = _UncopiedHook(self._note_inputs), _UncopiedHook(self._note_output)
        for module in {model, trained, *trained.children()}:
            own = self._hooks[module] = hooks.enter_context(contextlib.ExitStack())
            with contextlib.suppress(RuntimeError):  # TorchScript takes no hooks
                own.enter_context(module.register_forward_pre_hook(before, with_kwargs=True))
                own.enter_context(module.register_forward_hook(after))

    def note_step(self) -> None:
        self._is_first_step = False

    def read_repeats(self) -> None:
        """Update `has_come_round`. That waits for a GPU, so the hook does not do it."""
        self.has_come_round = bool(self._is_repeated)

    def _note_inputs(self, module: nn.Module, args: Any, kwargs: Any) -> None:
        if not torch.is_grad_enabled():
            return
        inputs = [one.detach() for one in tree_leaves((args, kwargs)) if _is_batch(one)]
        if inputs and not self.passes:
            self._begin(module, inputs)
        if not inputs or len(inputs) <= max(self._largest_first):
            return
        batches = [_rows(inputs[at]) for at in self._largest_first]
        if self.passes < MAX_PASSES:
            for track, rows in zip(self._inputs, batches, strict=True):
                track.append(self._hash(rows[0]))
        self.passes += 1
        if not (self._is_first_step or self.has_come_round):
            self._is_repeated = self._is_repeated | _contains(batches[0], self._first_row)

    def _begin(self, module: nn.Module, inputs: list[torch.Tensor]) -> None:
        for other in self._hooks.keys() - {module}:
            self._hooks[other].close()
        self._largest_first = sorted(range(len(inputs)), key=lambda at: -inputs[at].nbytes)[: MAX_TRACKS - 1]
        self._inputs = [[] for _ in self._largest_first]
        self._first_row = _rows(inputs[self._largest_first[0]])[0].clone()

    def _note_output(self, module: nn.Module, args: Any, output: Any) -> None:
        if self.passes <= MAX_PASSES and can_be_probed(output) and output.dim() == 2:
            output.register_hook(partial(self._note_labels, self.passes))

    def _note_labels(self, passes: int, gradient: torch.Tensor) -> None:
        if len(self._labels) < passes and _is_batch(gradient):
            self._labels.append(self._hash(gradient.argmin(dim=1)))

    def _hash(self, row: torch.Tensor) -> int:
        content = row.cpu().clone(memory_format=torch.contiguous_format).view(torch.uint8).numpy()
        return int.from_bytes(hashlib.blake2b(content, digest_size=HASH_BYTES, key=self._salt).digest())


def is_same_order(one: Sequence[int], other: Sequence[int]) -> bool:
    """Whether two tracks have enough rows in common, and have first met them in the same order."""
    places = {row: place for place, row in enumerate(dict.fromkeys(other))}
    shared = [places[row] for row in dict.fromkeys(one) if row in places]
    rises = sum(before < after for before, after in itertools.pairwise(shared))
    # One row in twenty may be out of place, since short hashes collide.
    return len(shared) >= SAME_ROWS and rises >= len(shared) - 1 - len(shared) // 20


def _is_batch(value: object) -> bool:
    if not isinstance(value, torch.Tensor) or torch._C._functorch.is_functorch_wrapped_tensor(value):
        return False
    if value.is_cuda and torch.cuda.is_current_stream_capturing():  # a CUDA graph cannot copy to the CPU
        return False
    is_plain = type(value).__torch_dispatch__ is torch.Tensor.__torch_dispatch__ and value.layout == torch.strided
    return is_plain and not (value.is_nested or value.is_meta) and value.dim() > 0 and value.numel() > 0


def _rows(batch: torch.Tensor) -> torch.Tensor:
    """One number says too little about a row, so a vector counts as a single row."""
    return batch.flatten(1) if batch.dim() > 1 else batch[None]


def _contains(rows: torch.Tensor, row: torch.Tensor) -> torch.Tensor | bool:
    """Rows are compared as far as both reach, since each batch may be padded to another length."""
    width = min(rows.shape[1], len(row))
    return rows.device == row.device and (rows[:, :width] == row[:width]).all(dim=1).any()

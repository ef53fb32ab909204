"""What a peer has learned that no commit has absorbed, and what commits change in its working weights.

The ledger changes when a round's results arrive. Working weights change between two microbatches, which are many
seconds apart on a slow machine; until then the change is owed to them. They are constant during a microbatch, so what
was learned before it can be read at any time. So rounds do not wait for training, and a peer whose microbatches take
longer than a round is still in every round.

A commit usually comes with its shift as a tensor. What is owed is then summed in that tensor by the caller, a worker,
and the training thread only adds it. Without one, the changes stay lazy (vectors.py) until they are written.
"""

import math
import weakref
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace

import torch

from swarm.averaging.state import vectors
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.vectors import Vector
from swarm.host.hardware.device import is_single_threaded

BeforeWrite = Callable[[], None]
"""A function that is called before working weights change"""


_NO_LOCK = nullcontext()


@dataclass(eq=False)
class _Update:
    """What is owed to the working weights [start, end): a replacement, or the sum of the three kinds of changes."""

    start: int
    end: int
    replacement: Vector | None = None
    total: torch.Tensor | None = None
    """Its last value belongs to `end - 1`"""
    move: tuple[Vector, Vector] | None = None
    """A move from the first to the second. Moves follow each other, so the versions between these need not be kept"""
    terms: list[Vector] = field(default_factory=list)
    is_open: bool = False
    """Whether further changes may be added"""

    def change(self, start: int, end: int) -> torch.Tensor:
        terms = [term[start:end] for term in self.terms]
        if self.move is not None:
            old, new = (vector[start:end] for vector in self.move)
            terms.append(new - old)
        if self.total is not None:
            first = self.end - len(self.total)
            terms.append(self.total[start - first : end - first])
        return sum(terms[1:], terms[0])


class ShiftBuffers:
    """Limits the memory of the shifts that wait for the training thread, over all fragments."""

    def __init__(self) -> None:
        self.max_bytes = math.inf
        self._in_use: list[weakref.ref[torch.Tensor]] = []

    def allocate(self, numel: int) -> torch.Tensor | None:
        """Allocate a buffer for a shift. None if there is no room. The training thread then computes the change
        itself."""
        alive = [buffer for reference in self._in_use if (buffer := reference()) is not None]
        if sum(buffer.nbytes for buffer in alive) + 4 * numel > self.max_bytes:
            return None
        alive.append(torch.empty(numel))
        self._in_use = [weakref.ref(buffer) for buffer in alive]
        return alive[-1]


class Drift:
    """What a peer of a `local` run learns: the distance between working and global weights."""

    def __init__(
        self,
        layout: FragmentLayout,
        parameters: Mapping[str, torch.nn.Parameter],
        before_write: BeforeWrite = lambda: None,
    ) -> None:
        self._layout = layout
        self._parameters = parameters
        self._before_write = before_write
        self._owed: list[_Update] = []
        """The updates that are owed, in the order in which they apply"""

    @property
    def needs_training_thread(self) -> bool:
        """Whether `read` must run at a boundary, because no other thread may use the device."""
        return any(is_single_threaded(self._parameters[slot.name].device) for slot in self._layout.slots[:1])

    def read(self, start: int, end: int, lock: AbstractContextManager[object] = _NO_LOCK) -> torch.Tensor:
        """The working weights [start, end), with what is owed to them. `lock`: see `write_pending_updates`."""
        with lock:
            owed = [replace(update, terms=[*update.terms]) for update in self._owed]
        return _updated(self._layout.read(self._parameters, start, end), start, owed)

    def snapshot(self) -> Drift:
        """A copy that later commits do not change. It can be read until the working weights are next written."""
        copy = Drift(self._layout, self._parameters)
        for update in self._owed:
            update.is_open = False
            copy._owed.append(replace(update))
        return copy

    def move(self, old: Vector, new: Vector, shift: torch.Tensor | None = None) -> None:
        """Owe the working weights the step from `old` to `new`. `shift` is `new - old`, if the caller has it. It is
        modified."""
        update = self._open_update()
        if update.move is not None:
            update.move = update.move[0], new
        elif update.total is not None:
            self._owe(vectors.difference(new, old) if shift is None else shift)
        elif shift is not None:
            update.total = shift
        else:
            update.move = old, new

    def absorb(self, values: Vector, tokens: int) -> None:
        self._owe(values)

    def release(self, values: Vector, tokens: int) -> None:
        self._owe(vectors.scaled(values, -1.0))

    def discard(self, global_weights: Vector) -> None:
        """Replace the working weights with the global ones. The weights are overwritten rather than moved, since they
        may not be finite."""
        self._owed = [_Update(0, self._layout.numel, global_weights)]

    def discard_range(self, global_weights: Vector, start: int, end: int) -> None:
        self._owed.append(_Update(start, end, global_weights))

    def write_pending_updates(self, lock: AbstractContextManager[object] = _NO_LOCK) -> None:
        """Write what is owed, between two microbatches. Where that fails, as on a full GPU, the rest stays owed.

        `lock` guards what is owed. It is free during the arithmetic, which takes many seconds for a large fragment."""
        while True:
            with lock:
                self._owed = [update for update in self._owed if update.start < update.end]
                if not self._owed:
                    return
                update = self._owed[0]
                update.is_open = False
            self._before_write()
            if update.replacement is not None:
                self._layout.write(update.replacement, self._parameters, update.start, update.end)
            elif update.move is None and not update.terms:
                self._layout.add(update.change(update.start, update.end), self._parameters, update.start)
            else:
                self._add_windows(update, lock)
            update.start = update.end

    def _add_windows(self, update: _Update, lock: AbstractContextManager[object]) -> None:
        for start, end in vectors.windows(update.end, update.start):
            change = update.change(start, end).clone()
            update.start = end
            try:
                self._layout.add(change, self._parameters, start)
            except BaseException:
                with lock:
                    self._owed.insert(0, _Update(start, end, total=change))
                raise

    def _open_update(self) -> _Update:
        if not self._owed or not self._owed[-1].is_open:
            self._owed.append(_Update(0, self._layout.numel, is_open=True))
        return self._owed[-1]

    def _owe(self, change: Vector) -> None:
        update = self._open_update()
        if update.total is None:
            update.terms.append(change)
            return
        for start, end in vectors.windows(update.end):
            update.total[start:end].add_(change[start:end])


def _updated(working: torch.Tensor, start: int, updates: list[_Update]) -> torch.Tensor:
    """Apply updates to a copy of the working weights from `start` on."""
    for update in updates:
        for low, high in vectors.windows(min(start + len(working), update.end), max(start, update.start)):
            if update.replacement is None:
                working[low - start : high - start].add_(update.change(low, high))
            else:
                working[low - start : high - start].copy_(update.replacement[low:high])
    return working


class GradientAccumulator:
    """What a peer of a `sync` run learns: the sum of its gradients since the last commit, each times its tokens. Its
    working weights are the global ones, and `move` runs between two microbatches, so nothing is owed to them.

    With `keeps_error`, what a commit has not taken of the sum stays even if no tokens do."""

    def __init__(
        self,
        layout: FragmentLayout,
        parameters: Mapping[str, torch.nn.Parameter],
        before_write: BeforeWrite = lambda: None,
        *,
        keeps_error: bool = False,
    ) -> None:
        self._layout = layout
        self._parameters = parameters
        self._before_write = before_write
        self._keeps_error = keeps_error
        self._sum = torch.zeros(layout.numel)
        self._tokens = 0

    def add(self, gradients: Mapping[str, torch.Tensor], tokens: int) -> None:
        """Add the gradients of a microbatch. `gradients` are those of the mean loss over `tokens`."""
        self._sum += self._layout.flatten(gradients) * tokens
        self._tokens += tokens

    def mean(self) -> torch.Tensor:
        return self._sum / max(1, self._tokens)

    def move(self, old: Vector, new: Vector, shift: torch.Tensor | None = None) -> None:
        self._before_write()
        with torch.no_grad():
            for name, values in self._layout.views(new):
                self._parameters[name].copy_(values)

    def absorb(self, values: Vector, tokens: int) -> None:
        self._tokens -= tokens
        if self._tokens or self._keeps_error:
            self._sum = self._sum - values[:] * tokens
        else:
            self._sum = torch.zeros_like(self._sum)

    def release(self, values: Vector, tokens: int) -> None:
        self._tokens += tokens
        self._sum = self._sum + values[:] * tokens

    def discard(self, global_weights: Vector) -> None:
        self._sum = torch.zeros_like(self._sum)
        self._tokens = 0


class NoDrift:
    """The drift of a spare copy, which follows the rounds of its fragment and has no working weights."""

    def move(self, old: Vector, new: Vector, shift: torch.Tensor | None = None) -> None:
        pass

    def absorb(self, values: Vector, tokens: int) -> None:
        pass

    def release(self, values: Vector, tokens: int) -> None:
        pass

    def discard(self, global_weights: Vector) -> None:
        pass

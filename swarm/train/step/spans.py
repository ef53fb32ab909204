"""Divides the fragments of a step into spans, and has each span on the device when the step reaches it."""

from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from typing import Protocol

import torch

from swarm.codec.transfer import Copier
from swarm.model.compute import split_bf16
from swarm.model.stage import Stage
from swarm.pipeline.span import Span
from swarm.train.step.held_fragment import HeldFragment


class Spans(Protocol):
    """The spans of one step. Each is valid until the next one is requested."""

    def __len__(self) -> int: ...

    def all_but_last(self) -> Iterator[Span]:
        """Yield the spans of the forward pass. The last span has its only forward pass in `in_reverse`."""

    def in_reverse(self) -> Iterator[tuple[Span, list[int]]]:
        """Yield the spans in reverse order, each with the fragments whose gradients are complete after its backward
        pass."""

    def close(self) -> None:
        """Free the device's memory, and wait until the updated weights are back in main memory."""


class OneSpan:
    """A single span with the whole model, which fits the device."""

    def __init__(self, stage: Stage, fragments: Sequence[HeldFragment]) -> None:
        weights = {name: weight for fragment in fragments for name, weight in fragment.weights.items()}
        _, num_layers = fragments[-1].spec.blocks
        self._span = Span(stage, range(num_layers), weights, has_loss=True, is_whole_model=True)
        self._indices = [fragment.spec.index for fragment in fragments]

    def __len__(self) -> int:
        return 1

    def all_but_last(self) -> Iterator[Span]:
        return iter(())

    def in_reverse(self) -> Iterator[tuple[Span, list[int]]]:
        yield self._span, self._indices

    def close(self) -> None:
        pass


class OffloadedLayers:
    """One span for each layer. The device holds at most two fragments: one that computes, and one that is copied.

    Args:
        stage: The layers of the fragments.
        fragments: Consecutive fragments, which are in main memory.
        dtype: The type of the hidden states.
        has_loss: Whether the last layer computes the loss.
        will_step: Whether the weights get gradients and an optimizer step.
    """

    def __init__(
        self, stage: Stage, fragments: Sequence[HeldFragment], dtype: torch.dtype, *, has_loss: bool, will_step: bool
    ) -> None:
        self._stage = stage
        self._fragments = fragments
        self._dtype = dtype
        self._last_layer = fragments[-1].spec.blocks[1] - 1
        self._has_loss = has_loss
        self._will_step = will_step
        self._schedule = deque((fragment, False) for fragment in fragments[:-1])
        """The fragments in the order in which they are copied, and whether each is then updated"""
        self._schedule.extend((fragment, will_step) for fragment in reversed(fragments))
        self._current: HeldFragment | None = None

    def __len__(self) -> int:
        return self._last_layer + 1 - self._fragments[0].spec.blocks[0]

    def all_but_last(self) -> Iterator[Span]:
        for fragment in self._fragments:
            self._switch_to(fragment)
            for layer in range(*fragment.spec.blocks):
                if layer != self._last_layer:
                    yield from self._span(fragment, layer)

    def in_reverse(self) -> Iterator[tuple[Span, list[int]]]:
        for fragment in reversed(self._fragments):
            self._switch_to(fragment)
            layers = range(*fragment.spec.blocks)
            for layer in reversed(layers):
                is_complete = self._will_step and layer == layers[0]
                complete = [fragment.spec.index] if is_complete else []
                for span in self._span(fragment, layer):
                    yield span, complete

    def close(self) -> None:
        for fragment in self._fragments:
            fragment.unload_from_device()
        for fragment in self._fragments:
            fragment.finish_copies()

    def _switch_to(self, fragment: HeldFragment) -> None:
        if self._current is fragment:
            return
        if self._current is None:
            self._prefetch_next()
        else:
            self._current.unload_from_device()
        self._current = fragment
        fragment.load_on_device()
        self._prefetch_next()

    def _prefetch_next(self) -> None:
        if self._schedule:
            fragment, will_step = self._schedule.popleft()
            fragment.prefetch(will_step=will_step, with_low_bits=self._dtype == torch.float32)

    def _span(self, fragment: HeldFragment, layer: int) -> Iterator[Span]:
        """Yield one span, and free its converted weights before those of the next one are allocated."""
        names = [tensor.name for tensor in fragment.spec.tensors if tensor.block == layer]
        weights = {name: self._for_passes(fragment.weights[name]) for name in names}
        has_loss = self._has_loss and layer == self._last_layer
        yield Span(self._stage, range(layer, layer + 1), weights, has_loss)
        weights.clear()

    def _for_passes(self, weight: torch.Tensor) -> torch.Tensor:
        """Return the tensor that the passes use. Without fast bfloat16, that is an fp32 copy of a split weight."""
        if weight.dtype in (self._dtype, torch.float32):
            return weight if self._will_step else weight.detach()
        copy = split_bf16.read_all_fp32(weight)
        if not self._will_step:
            return copy
        weight.grad_dtype = copy.dtype
        copy.requires_grad_()
        copy.register_post_accumulate_grad_hook(lambda leaf: setattr(weight, "grad", leaf.grad))  # type: ignore[no-untyped-call]
        return copy


class LayerInputs:
    """The inputs of each span, from its forward pass until its backward pass. With a copier, they wait in main
    memory."""

    def __init__(self, copier: Copier | None) -> None:
        self._copier = copier
        self._stack: list[list[torch.Tensor]] = []
        self._store: Future[None] | None = None

    def push(self, inputs: list[torch.Tensor]) -> None:
        if self._copier is None:
            self._stack.append(inputs)
            return
        self._wait_for_store()  # otherwise inputs could pile up on the device
        on_host = [torch.empty(one.shape, dtype=one.dtype, device="cpu") for one in inputs]
        self._stack.append(on_host)
        self._store = self._copier.to_host(inputs, on_host)

    def in_reverse(self, inputs: list[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
        """Yield `inputs`, which are those of the last span, and then those that were pushed."""
        self._wait_for_store()
        while self._stack:
            earlier = self._stack.pop()
            fetch = None if self._copier is None else self._copier.to_device(earlier)
            yield inputs
            inputs.clear()
            inputs = earlier if fetch is None else fetch.result()
        yield inputs

    def _wait_for_store(self) -> None:
        if self._store is not None:
            self._store.result()

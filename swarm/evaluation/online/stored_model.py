"""Measures a run's original and trained model at a peer that does not hold the whole model in memory.

A model that is too large to train on one machine often fits for inference. Otherwise trained weights are read layer by
layer, and a frozen base is loaded a fragment at a time. That cannot generate, but the pass that gives a row's loss also
shows whether greedy decoding would reproduce the row's answer.
"""

import gc
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from transformers import PreTrainedTokenizerBase

from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.checkpoint.scores.verdict import FEWEST_ROWS
from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.evaluation.dataset import Example, Subset
from swarm.evaluation.generation import Answer, word_for_word_answer
from swarm.evaluation.layerwise_model import LayerwiseModel
from swarm.evaluation.measurement import Measurement
from swarm.host.hardware.device import is_out_of_memory
from swarm.host.hardware.malloc import trim_heaps
from swarm.model.base.tables import activation_dtype
from swarm.model.compute.segment_attention import attention_inputs, targets_of
from swarm.model.fragments import fragments_of, frozen_counts
from swarm.model.model_builder import CausalModel
from swarm.model.skeleton import build_skeleton
from swarm.model.tensors import named_tensors
from swarm.model.weights.initial_weights import is_sliceable, open_initial_weights
from swarm.model.weights.weight_slices import ReadValues
from swarm.train.base_cache import BaseCache
from swarm.train.held_model import HeldModel, build_held_model, is_run_start, load_states
from swarm.train.state_weights import state_reader, unstored_state

BASE_BYTES = {"fp32": 4.0, "bf16": 2.0, "nf4": 0.6}
MEMORY_SHARE = 0.6
"""The share of the free memory for weights"""
WORD_FOR_WORD = "for lack of memory, only answers that match word for word are right; see swarm evaluate --compare"
_Activations = dict[int, list[torch.Tensor]]


@dataclass(frozen=True)
class StoredModelScorer:
    run: RunConfig
    states: Sequence[GlobalState]
    base: str | None
    device: torch.device
    cache: BaseCache | None = None

    def fits(self, free_bytes: float) -> bool:
        """The trained states stay in memory beside the model that is built."""
        lora = self.run.model.lora
        frozen = 0 if lora is None else BASE_BYTES[lora.base] * sum(frozen_counts(build_skeleton(self.run)).values())
        trained = sum(state.weights.nbytes for state in self.states) * (2 + outer_step.num_buffers(self.run))
        return frozen + trained <= MEMORY_SHARE * free_bytes

    def load(self, free_bytes: float, *, is_original: bool = False) -> CausalModel | None:
        """Load the whole model. None if it does not fit, or if this machine lacks the original weights. Raises
        SwarmError."""
        if not self.fits(free_bytes):
            return None
        try:
            held, has_original = self._build((0, self.run.fragments))
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            return None
        if not is_original:
            load_states(held, self.states)
        return held.model if has_original or not is_original else None

    def by_layer(self, dtype: torch.dtype, *, is_original: bool = False) -> LayerwiseModel | None:
        """Open the model of a run that trains all weights, to be computed layer by layer. None if this machine lacks
        the original weights, or could only load them whole. Raises SwarmError."""
        run = self.run
        if not is_sliceable(build_skeleton(run)):
            return None
        initial = open_initial_weights(run, weights_from=self.base, readable=is_original)
        layouts = {one.index: fragment_layout(one) for one in fragments_of(run, initial.stage.model)}
        if is_original and not self._is_start(layouts, initial.read):
            return None
        read = initial.read if is_original else state_reader(layouts, self.states)
        return LayerwiseModel(run, dict(named_tensors(initial.stage.model)), read, self.device, dtype)

    def _build(self, part: tuple[int, int]) -> tuple[HeldModel, bool]:
        """The fragments at the start of the run, and whether they have its real initial weights."""
        held = build_held_model(
            self.run, part=part, weights_from=self.base, device=self.device, cache=self.cache, with_states=False
        )
        torch.nn.Module.to(held.model, self.device).train(False)
        tensors = dict(named_tensors(held.model))

        def read(name: str, start: int, end: int) -> torch.Tensor:
            return tensors[name].detach().flatten()[start:end]

        return held, self.run.model.lora is not None or self._is_start(held.layouts, read)

    def _is_start(self, layouts: Mapping[int, FragmentLayout], read: ReadValues) -> bool:
        """Whether these are the run's initial weights. Their states would double the memory, so they are not stored."""
        num_buffers = outer_step.num_buffers(self.run)
        starts = (unstored_state(index, layout, read, num_buffers) for index, layout in layouts.items())
        return all(is_run_start(self.run, state) for state in starts)

    @torch.no_grad()
    def measure_by_fragment(
        self,
        original: Measurement,
        trained: Measurement,
        subset: Subset,
        free_bytes: float,
        seconds: float,
        on_progress: Callable[[int, int], None],
    ) -> None:
        """Add the outcomes of the first examples of `subset`: as many as pass each fragment in its share of the time
        and have room for their activations, but enough for a verdict. Raises SwarmError."""
        examples = trained.dataset.examples
        end = time.monotonic() + seconds
        fewest_rows = FEWEST_ROWS + len({*trained.dataset.general} & {*subset.losses})

        def advance(held: HeldModel, into: Measurement, inputs: _Activations, deadline: float) -> _Activations:
            outputs = _Activations()
            num_bytes = 0
            for index in list(inputs):
                on_progress(state.fragment, len(self.states))
                is_full = 4 * num_bytes > (1 - MEMORY_SHARE) * free_bytes
                if len(outputs) >= fewest_rows and (is_full or time.monotonic() > deadline):
                    break
                if held.stage.is_last and index in subset.answers and examples[index].is_exact:
                    into.answers[index] = self._answer(held, examples[index], inputs[index][0], into.dataset.tokenizer)
                outputs[index] = [
                    *map(partial(self._forward, held), examples[index].sequences, inputs.pop(index), strict=True)
                ]
                num_bytes += sum(values.nbytes for values in outputs[index])
            return outputs

        after = {index: [row.tokens for row in examples[index].sequences] for index in subset.losses}
        before = dict(after)
        for state in self.states:
            deadline = time.monotonic() + (end - time.monotonic()) / (len(self.states) - state.fragment)
            held, is_original = self._build((state.fragment, state.fragment + 1))
            before = advance(held, original, before, (time.monotonic() + deadline) / 2) if is_original else {}
            load_states(held, [state])
            after = advance(held, trained, after, deadline)
            del held
            gc.collect()  # a model has reference cycles
            trim_heaps()
        for measurement, losses in ((original, before), (trained, after)):
            for index, values in losses.items():
                measurement.add_losses(index, [*map(float, values)])

    def _answer(
        self, held: HeldModel, example: Example, values: torch.Tensor, tokenizer: PreTrainedTokenizerBase
    ) -> Answer:
        """The greedy answer up to its first difference from the reference. `values`: the last fragment's input."""
        row = example.sequences[0]
        inputs = attention_inputs(row.segments, dtype=activation_dtype(held.model), device=self.device)
        start = len(example.prompt)
        model: Any = held.model
        # the logits of a long prompt can take gigabytes
        with model.get_output_embeddings().register_forward_pre_hook(lambda _, args: args[0][:, start - 1 : -1]):
            logits = held.stage.forward(values.to(self.device), **inputs)
        return word_for_word_answer(tokenizer, example, logits[0, :, : len(tokenizer)].argmax(1).tolist())

    def _forward(self, held: HeldModel, row: Batch, values: torch.Tensor) -> torch.Tensor:
        inputs = attention_inputs(row.segments, dtype=activation_dtype(held.model), device=self.device)
        targets = targets_of(row.tokens.to(self.device), row.segments) if held.stage.is_last else None
        return held.stage.forward(values.to(self.device), targets=targets, **inputs).cpu()

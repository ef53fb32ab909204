"""Checks that the run's own weights give the loss and the gradient of fp32 in the planned 16-bit mode.

A model with random weights cannot show this: trained ones may have attention scores and logits in the thousands, where
bfloat16 has steps of 8. If the results differ, the modules that cause it compute in fp32 (model/compute/fp32_parts.py).
If these are many or do not suffice, a GPU tries products in float16, which has three more bits, and keeps the hidden
states in fp32. If that fails too, or if the check cannot run, everything is computed in fp32.

A peer with the first layer checks a passage of general text before it trains or validates. Any other layers are checked
with the first row that reaches them, since only earlier stages can compute their inputs. Training can make
scores large, so the check is repeated while the run lasts.
"""

import functools
import hashlib
import math
import time
import weakref
from collections.abc import Callable, Collection
from pathlib import Path

import torch
from torch import nn

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.text.general_text import MAX_TOKENS, general_row, is_pretrained
from swarm.data.text.tokenizer import trained_tokenizer
from swarm.errors import ConfigError, SwarmError, one_line
from swarm.events import UNHEARD, Bus, Check, Warning
from swarm.host import operations
from swarm.host.hardware.device import (
    device_name,
    has_own_memory,
    is_out_of_memory,
    release_cached_memory,
    use_exact_fp32,
)
from swarm.model.compute.autocast import fast_half_dtype, has_fast_bf16
from swarm.model.compute.fp32_parts import Parts, score_in_float16, use_fp32_parts
from swarm.model.fragments import block_of_each, find_blocks
from swarm.model.loss import evaluating
from swarm.model.model_builder import CausalModel
from swarm.model.recompute import recompute_blocks
from swarm.model.stage import Stage
from swarm.model.structure import structure_of
from swarm.pipeline.graph_store import GraphStore
from swarm.pipeline.span import Microbatch, SpanCompute
from swarm.train.checks.precision_verdict import Difference, PrecisionVerdict, read_verdict, write_verdict
from swarm.train.checks.span_comparison import SpanComparison
from swarm.train.memory.memory_modes import MemoryMode
from swarm.units import format_layers
from swarm.version import VERSION

WIDENED_LIMIT = 0.6
"""The `Difference.size` that a remedy should reach. The errors of a model that needs one vary more between rows"""
SPAN_SHARES = (0.5, 0.25, 0.1)
"""The shares of that limit for the difference that one span causes. The next share is tried if their sum is still too
large"""
STAGE_LIMIT = 0.7
"""For a part of the model, to whose errors those of other stages are added"""
NOISE_FACTOR = 1.2
"""A module that lowers the difference by less is not worth computing in fp32"""
FP32_SHARE = 0.25
"""The largest share of the weights in fp32. A module in fp32 takes about three times as long, so beyond this share
float16 should be faster"""
FEWEST_TOKENS = 8
MOST_ATTEMPTS = 3
"""For a check that can wait: a repeated one, or one of a row that is not finite, which trains nothing"""
REPEAT_S = 600.0
REPEAT_SHARE = 0.01
"""A slow check is repeated less often, so that it takes at most this share of the time"""


class PrecisionCheck:
    """The verdicts of one peer. Use it on the training thread, or before that starts.

    Layers with float16 products keep more memory than was planned. So they are recomputed unless the peer
    `has_room_for_float16`, and always in a stage, which fills its memory with microbatches."""

    def __init__(
        self,
        run: RunConfig,
        mode: MemoryMode,
        device: torch.device,
        *,
        bus: Bus = UNHEARD,
        clock: Callable[[], float] = time.monotonic,
        has_room_for_float16: bool = True,
    ) -> None:
        use_exact_fp32()
        self._run = run
        self._mode = mode
        self._device = device
        self._bus = bus
        self._clock = clock
        self._has_room_for_float16 = has_room_for_float16
        self._hidden_dtype = torch.bfloat16 if mode.uses_bf16 else torch.float32
        self._due_at: dict[int, float] = {}
        """When each layer is checked again"""
        self._unchecked: set[int] = set()
        """The layers whose check could not run"""
        self._failures = 0
        self._general_row: Batch | None = None
        self._prepared = weakref.WeakSet[Stage]()
        self._compute: SpanCompute | None = None
        self._planned_dtype = self._hidden_dtype
        self._graphs: GraphStore | None = None
        self._fp32_parts: Parts = {}
        self._needs_float16 = False
        self._needs_all_fp32 = False
        self.is_needed = mode.uses_bf16 or mode.autocast
        self.is_model_right = False
        """Whether all layers of the model are known to be right in the planned precision"""
        self.error: ConfigError | None = None
        """Set if no remedy suffices. Every further pass raises it"""

    @property
    def _is_all_fp32(self) -> bool:
        return self._needs_all_fp32 or bool(self._unchecked)

    @property
    def _uses_float16(self) -> bool:
        return self._needs_float16 and not self._is_all_fp32

    def control(self, compute: SpanCompute, graphs: GraphStore | None = None) -> None:
        """Let the verdicts also set the precision of these passes from now on. A check evicts `graphs`, since it needs
        their memory, and may change how their modules would be recomputed."""
        self._compute = compute
        self._planned_dtype = compute.dtype
        self._graphs = graphs
        self._set_precision(compute)

    def widen(self, model: CausalModel) -> None:
        """Apply the verdicts to a model with this peer's tensors that does not train."""
        use_fp32_parts(model, self._parts_of(model))
        if self._uses_float16:
            score_in_float16(model)

    def check_first_stage(self, stage: Stage, base: str | None) -> None:
        """Check a stage that has the first layer on general text. `base` is as in `load_tokenizer`. Raises ConfigError
        if no remedy suffices."""
        if not (self.is_needed and stage.is_first):
            return
        try:
            self._general_row = row = general_row(self._run, trained_tokenizer(self._run, base=base))
        except SwarmError:  # a peer without the tokenizer computes only the rows of others
            return
        self._check(stage, range(stage.end), row.tokens, row)

    def before_pass(self, stage: Stage, layers: range, microbatch: Microbatch) -> None:
        """Check these layers if that is due, and prepare a stage that has replaced another one. Raises ConfigError if
        no remedy suffices."""
        if not self.is_needed:
            return
        if self.error is not None:
            raise self.error
        now = self._clock()
        if not self._needs_all_fp32 and any(self._due_at.get(layer, now) <= now for layer in layers):
            if layers.start == 0 and (row := self._general_row) is not None:
                self._check(stage, range(stage.end), row.tokens, row)
            else:
                self._check_first_row(stage, layers, microbatch)
        if stage not in self._prepared:
            self._prepare(stage)

    def stored_verdict(self, layers: range) -> PrecisionVerdict | None:
        home = self._home()
        return read_verdict(home, self._key(layers)) if home else None

    def report(self, verdict: PrecisionVerdict, seconds: float) -> None:
        """Tell the user the verdict. Raises ConfigError if the verdict has no remedy."""
        if not verdict.is_right:
            self.error = ConfigError(
                "this model computes wrong results with 16-bit weights on this device",
                why=str(verdict),
                do="start the peer with --weights fp32, or use --device cpu",
            )
            raise self.error
        self._bus.emit(Check("precision", str(verdict), seconds))

    def _check_first_row(self, stage: Stage, layers: range, microbatch: Microbatch) -> None:
        inputs = microbatch.inputs[:1].detach()
        tokens = microbatch.batch.tokens[:1]
        has_targets = not tokens.is_meta
        tokens = tokens.cpu() if has_targets else torch.zeros(tokens.shape, dtype=torch.long)
        if inputs.is_floating_point():  # earlier stages leave out padding
            is_computed = inputs[0].any(dim=1)
            inputs = inputs[:, is_computed]
            tokens = tokens[:, is_computed.cpu()]
        if tokens.numel() >= FEWEST_TOKENS and (has_targets or layers.stop < stage.num_blocks):
            self._check(stage, layers, inputs[:, :MAX_TOKENS], Batch(tokens[:, :MAX_TOKENS]))

    def _check(self, stage: Stage, layers: range, inputs: torch.Tensor, row: Batch) -> None:
        began = self._clock()
        is_repeated = (self._due_at.keys() - self._unchecked).issuperset(layers)
        if self._graphs is not None:
            self._graphs.evict_all()
        if self._compute is not None:
            self._compute.trials.graphs.forget()
        try:
            with operations.track("checking the precision", unit="passes"):
                verdict = None if is_repeated else self._trusted_verdict(layers)
                verdict = verdict or self._find_verdict(stage, layers, inputs, row, is_repeated=is_repeated)
        except Exception as error:  # each driver and family fails in its own way
            self._failures += 1
            is_bad_row = isinstance(error, FloatingPointError) and layers.start > 0
            if self._failures >= MOST_ATTEMPTS or not (is_repeated or is_bad_row):
                self._give_up(layers, error)
            elif is_bad_row:
                layers = range(0)  # they stay due
        else:
            self._failures = 0
            if verdict is not None:
                self._adopt(stage, layers, verdict, seconds=self._clock() - began)
        now = self._clock()
        self._due_at |= dict.fromkeys(layers, now + max(REPEAT_S, (now - began) / REPEAT_SHARE))
        self._prepare(stage)
        release_cached_memory()

    def _give_up(self, layers: range, error: Exception) -> None:
        """Compute in fp32 until a later check of these layers runs."""
        if not self._unchecked:
            why = "too little memory is free" if is_out_of_memory(error) else one_line(error)
            self._bus.emit(
                Warning(f"computing all layers in fp32, which is slower, since 16 bits cannot be checked: {why}")
            )
        self._unchecked.update(layers)
        self.is_model_right = False

    def _adopt(self, stage: Stage, layers: range, verdict: PrecisionVerdict, *, seconds: float) -> None:
        if verdict.widens or self._unchecked or not self._due_at:
            self.report(verdict, round(seconds, 1))
        self._unchecked.difference_update(layers)
        self._fp32_parts = {**self._fp32_parts, **self._with_dtypes(stage, verdict.fp32_parts)}
        self._needs_float16 |= verdict.uses_float16
        self._needs_all_fp32 |= verdict.is_all_fp32
        self.is_model_right = not self._parts_of(stage.model) and len(layers) == stage.num_blocks

    def _trusted_verdict(self, layers: range) -> PrecisionVerdict | None:
        """In an open run, a stranger may have chosen the row of a later stage, so its verdict ends with the peer."""
        return self.stored_verdict(layers) if layers.start == 0 or self._run.is_private else None

    def _prepare(self, stage: Stage) -> None:
        use_fp32_parts(stage.model, self._parts_of(stage.model))
        has_room = self._has_room_for_float16 and stage.is_first and stage.is_last
        if self._uses_float16 and not (has_room or self._mode.offloads_layers):
            recompute_blocks(stage.model)
        if self._compute is not None:
            self._set_precision(self._compute)
        self._prepared.add(stage)

    def _set_precision(self, compute: SpanCompute) -> None:
        compute.dtype = torch.float32 if self._is_all_fp32 or self._uses_float16 else self._planned_dtype
        if self._uses_float16:
            compute.precision.use_float16()

    def _parts_of(self, model: CausalModel) -> Parts:
        if self._is_all_fp32:
            return all_modules(model, torch.float32)
        if self._uses_float16:  # other layers, to which the peer has moved, may need single modules in fp32
            return {**all_modules(model, torch.float16), **dict.fromkeys(self._fp32_parts, torch.float32)}
        return self._fp32_parts

    def _find_verdict(
        self, stage: Stage, layers: range, inputs: torch.Tensor, row: Batch, *, is_repeated: bool
    ) -> PrecisionVerdict | None:
        """Compare the passes, and try remedies from the cheapest on. Returns None if a repeated check finds that the
        present one still suffices. Raises FloatingPointError if fp32 gives nothing to compare with."""
        is_cut = self._run.fragments > 1 and structure_of(stage.model).has_stages
        spans = [range(layer, layer + 1) for layer in layers] if is_cut else [layers]
        compute = SpanCompute(self._device, self._hidden_dtype, autocast=self._mode.autocast)
        tolerance = 1.0 if len(layers) == stage.num_blocks else STAGE_LIMIT
        parts: dict[str, int] = {}
        uses_float16 = is_all_fp32 = False
        with evaluating(stage.model):
            comparison = SpanComparison(stage, spans, compute, inputs, row)
            if not comparison.is_finite_in_fp32():
                raise FloatingPointError("its loss or gradient is not finite in fp32")
            # A stage sees a new row each time, and one of many would exceed its lower tolerance by chance.
            present = comparison.in_float16 if self._needs_float16 else comparison.overall
            if is_repeated and present(self._parts_of(stage.model)).size <= 1:
                return None
            planned = widened = comparison.overall({})
            if is_repeated and self._needs_float16:
                is_all_fp32 = True
            elif planned.size > tolerance:
                parts, widened = self._find_parts(stage, comparison, spans, tolerance)
                if better := self._try_float16(stage, comparison, parts, tolerance):
                    parts = {}
                    widened = better
                    uses_float16 = True
                is_all_fp32 = not (parts or uses_float16)
            if is_all_fp32:
                compute.dtype = torch.float32
                widened = comparison.overall(all_modules(stage.model, torch.float32))
        name = self._run.model.source or stage.model.config.model_type
        verdict = PrecisionVerdict(
            subject=f"{name}, {format_layers(layers)}, on {device_name(self._device)}",
            precision="float16" if self._mode.uses_fp16 else "bfloat16",
            planned=planned,
            fp32_parts=parts,
            uses_float16=uses_float16,
            is_all_fp32=is_all_fp32,
            widened=widened,
            is_right=widened.size <= 1,
        )
        if verdict.is_right and (home := self._home()):  # a refusal may be due to a passing fault of the device
            write_verdict(home, self._key(layers), verdict)
        return verdict

    def _find_parts(
        self, stage: Stage, comparison: SpanComparison, spans: list[range], tolerance: float
    ) -> tuple[dict[str, int], Difference]:
        """The modules with which the difference is within the tolerance, and their layers. Empty if there are none."""
        modules = _modules_by_size(stage.model)
        limit = WIDENED_LIMIT * tolerance
        tolerable = []

        @functools.cache
        def size_with(number: int, names: tuple[str, ...]) -> float:
            return comparison.alone(number, self._with_dtypes(stage, names)).size

        for share in SPAN_SHARES:
            parts: dict[str, int] = {}
            for number, span in enumerate(spans):
                candidates = tuple(name for name, layer in modules.items() if layer in span)
                needed = _needed_modules(candidates, functools.partial(size_with, number), share * limit)
                parts |= {name: modules[name] for name in needed}
            difference = comparison.overall(self._with_dtypes(stage, parts))
            if difference.size <= limit:
                return parts, difference
            if difference.size <= tolerance:
                tolerable.append((parts, difference))
        return tolerable[0] if tolerable else ({}, difference)

    def _try_float16(
        self, stage: Stage, comparison: SpanComparison, parts: Collection[str], tolerance: float
    ) -> Difference | None:
        """The difference with float16 products, if they are a better remedy than these parts. CPUs and Apple's GPU
        would gain little from them."""
        if not (has_own_memory(self._device) and has_fast_bf16(self._device)):
            return None
        sizes = {name: _num_values(stage.model.get_submodule(name)) for name in _modules_by_size(stage.model)}
        if parts and sum(sizes[name] for name in parts) <= FP32_SHARE * sum(sizes.values()):
            return None
        difference = comparison.in_float16(all_modules(stage.model, torch.float16))
        return difference if difference.size <= tolerance * (WIDENED_LIMIT if parts else 1) else None

    def _with_dtypes(self, stage: Stage, parts: Collection[str]) -> Parts:
        """Logits stay in fp32, since rounding them is the error of a head."""
        lm_head = stage.model.get_output_embeddings()  # type: ignore[no-untyped-call]
        is_head = {name: stage.model.get_submodule(name) is lm_head for name in parts}
        return {name: torch.float32 if is_head[name] else self._hidden_dtype for name in parts}

    def _home(self) -> Path | None:
        """None if no verdict is stored. That of random weights says nothing about the trained ones."""
        if self._mode.home is None or not is_pretrained(self._run):
            return None
        return Path(self._mode.home).expanduser()

    def _key(self, layers: range) -> str:
        run = self._run
        mode = self._mode
        weights = run.model, None if run.model.source else (run.initial_digests, run.base_digests)
        precision = mode.uses_bf16, mode.splits_weights, mode.autocast, fast_half_dtype(self._device)
        setup = weights, layers, precision, device_name(self._device), torch.__version__, VERSION
        return hashlib.sha256(repr(setup).encode()).hexdigest()[:16]


def _needed_modules(
    names: tuple[str, ...], size_with: Callable[[tuple[str, ...]], float], limit: float
) -> tuple[str, ...]:
    """Starts with all modules in fp32 and returns one after the other to 16 bits, because a large error would hide the
    gain from removing a second one."""
    if size_with(()) <= limit:
        return ()
    least = size_with(names)
    for kind in dict.fromkeys(map(_kind_of, names)) if math.isfinite(least) else ():
        fewer = tuple(name for name in names if _kind_of(name) != kind)
        if size_with(fewer) <= max(limit, NOISE_FACTOR * least):
            names = fewer
    return names


def all_modules(model: CausalModel, dtype: torch.dtype) -> Parts:
    """The blocks, and the modules around them that have weights."""
    prefix, num_blocks = find_blocks(model)
    owners = {name.rpartition(".")[0] for name, _ in model.named_parameters(remove_duplicate=False)}
    around = [
        name
        for name in owners
        if name and not f"{name}.".startswith(f"{prefix}.") and not prefix.startswith(f"{name}.")
    ]
    return dict.fromkeys([*around, *(f"{prefix}.{layer}" for layer in range(num_blocks))], dtype)


def _modules_by_size(model: CausalModel) -> dict[str, int]:
    """The children of the blocks and the modules around them, except embeddings, with their layers. Largest first."""
    prefix, _ = find_blocks(model)
    tensors = dict((*model.named_parameters(), *model.named_buffers()))
    layers: dict[str, int] = {}
    for name, layer in block_of_each(model).items():
        path = name.split(".")[:-1]
        depth = prefix.count(".") + 3 if name.startswith(f"{prefix}.") else len(path)
        module = ".".join(path[:depth])
        if name in tensors and 0 < depth <= len(path) and not isinstance(model.get_submodule(module), nn.Embedding):
            layers[module] = layer
    return dict(sorted(layers.items(), key=lambda item: -_num_values(model.get_submodule(item[0]))))


def _num_values(module: nn.Module) -> int:
    return sum(tensor.numel() for tensor in (*module.parameters(), *module.buffers()))


def _kind_of(name: str) -> str:
    """The same for the corresponding modules of all blocks."""
    return ".".join(word for word in name.split(".") if not word.isdigit())

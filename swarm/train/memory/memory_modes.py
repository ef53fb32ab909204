"""How a peer uses its memory: precision of weights and optimizer, how many old states it keeps, how much it recomputes.

Each peer chooses for itself; the others notice only how fast it is. It takes the fastest mode that fits: fewer
sequences at once cost the least speed, then fewer bits, then recomputation, and last keeping the layers in main
memory (offload_modes.py, or streaming for a frozen base). Adapters and their moments are small, and stay in fp32. A
precision that would be many times slower on this device is used only on request.
"""

import functools
import itertools
import timeit
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch

from swarm.config import PeerConfig, RunConfig
from swarm.errors import ConfigError
from swarm.host.hardware.device import has_own_memory
from swarm.host.hardware.device_faults import fault_of, optimizer_feature
from swarm.host.hardware.retention import FEWEST_FILE_ROUND_BYTES, FULL_RETENTION, LEAST_RETENTIONS, Retention
from swarm.host.system import thread_seconds
from swarm.model.adapters.block_cast import cast_adapters_by_block
from swarm.model.chunked_loss import set_chunk_targets
from swarm.model.compute import split_bf16
from swarm.model.compute.autocast import fast_half_dtype
from swarm.model.compute.grouped_attention import fuse_grouped_attention
from swarm.model.compute.plain_positions import use_plain_positions
from swarm.model.lora import cast_frozen_parameters, is_adapted, use_kernel_layout
from swarm.model.model_builder import CausalModel
from swarm.model.recompute import recompute_blocks
from swarm.train.held_model import HeldModel, build_held_model, move_weights
from swarm.train.memory.base_placement import add_base_panels
from swarm.train.memory.microbatches import GPU_FORWARD_TOKENS, forward_sizes, microbatch_sequences
from swarm.train.optim.moments import eight_bit_problem
from swarm.train.step.fragment_set import FragmentSet
from swarm.train.step.training_step import OffloadSettings

ROOMY_CHUNK_TARGETS = 2048
"""A GPU with memory to spare takes this many targets at a time. That needs fewer launches, and fewer passes over the
head and its gradient"""
MAX_BF16_SLOWDOWN = 2.0
"""The limit is relative to fp32. On a CPU without instructions for bfloat16, a product can take a hundred times as
long"""
USEFUL_ROUNDS = 64
"""The most rounds whose results are kept. A peer that has missed more needs fewer bytes to download the state"""


@dataclass(frozen=True)
class MemoryMode:
    uses_bf16: bool = False
    """Whether the frozen weights are in bfloat16. If none is frozen, all weights are, with 8 further bits
    (split_bf16.py)"""
    optimizer_bits: int = 32
    retention: Retention = FULL_RETENTION
    recompute: bool = False
    """Whether blocks are recomputed in the backward pass (swarm/model/recompute.py)"""
    forward_sequences: int = 0
    """The sequences in one forward pass. With 0, that is all of a microbatch"""
    base: str | None = None
    """The folder of the frozen base model, in runs that train adapters"""
    autocast: bool = False
    """Whether fp32 weights are multiplied in 16 bits (swarm/model/compute/autocast.py)"""
    keeps_parts: bool = False
    """With `forward_sequences`, whether the graphs of all parts of a microbatch are kept, which saves a forward pass"""
    always_compiles: bool = False
    """--compile was given"""
    home: str | None = field(default=None, compare=False)
    """The peer's home folder, in which the frozen base is cached"""
    chunk_targets: int = 0
    """The targets that have logits at the same time. With 0, they are the fewest that `chunked_loss` is fast with"""
    uses_fp16: bool = False
    """`autocast` is in float16, with a loss scale"""
    adapters: bool = False
    """Whether the run trains adapters"""
    may_use_eight_bits: bool = False
    """Whether the peer may switch to 8-bit moments when memory runs out"""
    has_panels: bool = False
    """Whether a CPU keeps a second copy of the frozen base, in the layout of its matrix kernel"""
    streamed_layers: int = 0
    """The number of layers of the frozen base that stay in main memory (base_placement.py). `build_held_model` must
    know it"""
    offloads_layers: bool = False
    """Whether the trained layers are offloaded: they stay in main memory, and are on the device only to compute"""
    widens_weights: bool = False
    """With offloading, whether weights are stored as with `uses_bf16`, and each layer computes with an fp32 copy"""
    offloads_inputs: bool = False
    """With offloading, whether the inputs of the layers wait in main memory"""
    step_sequences: int = 0
    """With offloading, the most sequences in a step. With 0, a step has those of the run"""
    validates_concurrently: bool = False
    """With the state in files, whether there is memory for a validation during a step"""
    renews_pages: bool = False
    """Whether a CPU takes new pages for each large tensor although it has memory to spare"""

    @property
    def returns_memory(self) -> bool:
        """Whether freed blocks return to the system."""
        return self.renews_pages or self.retention.is_frugal

    @property
    def splits_weights(self) -> bool:
        """Whether the trained weights are stored as bfloat16 with 8 further bits."""
        return self.widens_weights or (self.uses_bf16 and not self.adapters)

    def weights_device(self, device: torch.device) -> torch.device:
        """Where the working weights are stored if the peer computes on `device`."""
        return torch.device("cpu") if self.offloads_layers else device

    def build_model(self, run: RunConfig, device: torch.device, **options: Any) -> HeldModel:
        """Call `build_held_model` with the weights stored as this mode needs them to compute on `device`."""
        if self.retention.in_files and self.home is not None:
            options.setdefault("state_folder", Path(self.home).expanduser())
        return build_held_model(
            run,
            device=self.weights_device(device),
            streamed_layers=self.streamed_layers,
            splits_weights=self.splits_weights,
            **options,
        )

    def step_options(self, device: torch.device) -> dict[str, Any]:
        """The arguments of a `TrainingStep` in this mode."""
        dtype = torch.bfloat16 if self.uses_bf16 else torch.float32
        return {
            "offloading": OffloadSettings(device, dtype, self.offloads_inputs) if self.offloads_layers else None,
            "optimizer_bits": self.optimizer_bits,
            "at_once": self.forward_sequences,
            "autocast": self.autocast,
        }

    def prepare_model(self, model: CausalModel, device: torch.device | None = None) -> None:
        """Move and convert the weights to compute on `device`, by default the model's. Its initial state must have been
        copied."""
        device = device or next(model.parameters()).device
        move_weights(model, device, trained_on=self.weights_device(device))
        if self.uses_bf16 and is_adapted(model):
            cast_frozen_parameters(model, torch.bfloat16)
        elif self.splits_weights:
            split_bf16.split_parameters(parameter for parameter in model.parameters() if parameter.requires_grad)
        if self.has_panels:
            add_base_panels(model)
        use_kernel_layout(model, device)
        self.prepare_blocks(model, device)

    def prepare_blocks(self, model: CausalModel, device: torch.device) -> None:
        """Prepare a model that was assembled from prepared parameters, and so needs no conversion."""
        if self.recompute and not self.offloads_layers:
            recompute_blocks(model)
        if self.autocast:
            cast_adapters_by_block(model, is_recomputed=self.recompute)
        set_chunk_targets(model, self.chunk_targets)
        if device.type != "cpu":
            fuse_grouped_attention()
            use_plain_positions(model)

    @property
    def description(self) -> str:
        words = ["fp32 weights", f"{self.optimizer_bits}-bit moments" if self.optimizer_bits else "Adafactor"]
        if self.splits_weights:
            words[0] = "bfloat16 weights with 8 further bits"
        elif self.uses_bf16:
            words[0] = "fp32 adapters on bfloat16"
        if self.autocast and not self.uses_bf16:
            words.append(f"products in {'float16 with loss scaling' if self.uses_fp16 else 'bfloat16'}")
        if self.offloads_layers:
            words.append("layers offloaded")
        elif self.recompute:
            words.append("activation recomputation")
        if self.streamed_layers:
            words.append(f"{self.streamed_layers} layers streamed from main memory")
        if self.step_sequences:
            words.append(f"steps of {self.step_sequences} sequences")
        if self.forward_sequences:
            words.append(f"{self.forward_sequences} sequence{'' if self.forward_sequences == 1 else 's'} at once")
        if self.retention.in_files:
            words.append("global weights in files")
        elif not self.retention.keeps_previous:
            words.append("no old versions kept")
        return ", ".join(words)


def memory_modes(run: RunConfig, config: PeerConfig, device: torch.device, **options: Any) -> Iterator[MemoryMode]:
    """The modes of `memory_levels`, one by one."""
    return itertools.chain.from_iterable(memory_levels(run, config, device, **options))


def memory_levels(
    run: RunConfig,
    config: PeerConfig,
    device: torch.device,
    *,
    round_bytes: int,
    problem: Callable[..., str] | None = None,
    fast_bf16: bool | None = None,
) -> Iterator[list[MemoryMode]]:
    """The modes that this machine can use, from the fastest to the one that takes least memory. Those of one *level*
    have the same precision and recomputation, and are about equally fast. Raises ConfigError if `config` asks for a
    mode that the machine cannot use.

    `round_bytes`: the results of one round of the largest fragment, which must be kept until they are applied.
    `problem(device, halved=, bits=)`: why a device cannot use a precision, or "". By default it is tried, but only when
    the iteration gets there. `fast_bf16`: whether bfloat16 is fast on it; by default this is detected."""
    sync = run.averaging.method.is_exact
    problem = problem or precision_problem
    exact = sync or (run.model.lora is not None and run.model.lora.base == "fp32")
    if exact and config.weights == "bf16":
        kind = "its averaging is sync, which is exact" if sync else "its frozen base is fp32"
        raise ConfigError(
            "--weights bf16 does not apply to this run", why=f"{kind}: weights are fp32 there", do="leave it out"
        )
    half = fast_half_dtype(device) if fast_bf16 is None else torch.bfloat16 if fast_bf16 else None
    is_fast = half == torch.bfloat16
    adapters = run.model.lora is not None
    casts = not exact and config.weights == "auto" and half is not None

    @functools.cache
    def is_possible(halved: bool, bits: int) -> bool:
        trouble = problem(device, halved=halved, bits=bits)
        if trouble and (str(bits) == config.optimizer_bits or (halved and config.weights == "bf16")):
            asked = f"--weights {config.weights} --optimizer-bits {config.optimizer_bits}"
            raise ConfigError(f"{asked} cannot be used here", why=trouble, do="leave them out")
        return not trouble

    def is_bf16_slow() -> bool:
        if device.type != "cpu":  # a GPU that prefers float16 computes bfloat16 without its tensor cores
            return half == torch.float16
        return fast_bf16 is False or cpu_bf16_slowdown() > MAX_BF16_SLOWDOWN

    precisions = _precisions(config, sync=sync, exact=exact, adapters=adapters, fast_bf16=is_fast)
    if run.train.optimizer_spec.torch_class:
        precisions = [(halved, 32) for halved in dict.fromkeys(one for one, _ in precisions) if adapters or not halved]
        if not precisions or config.optimizer_bits not in ("auto", "32"):
            asked = f"--optimizer-bits {config.optimizer_bits}" if precisions else "--weights bf16"
            why = f"its optimizer {run.train.optimizer_spec.name} keeps its state and the trained weights in fp32"
            raise ConfigError(f"{asked} does not apply to this run", why=why, do="leave it out")
    if config.weights == "auto" and precisions[0][0] and not is_possible(*precisions[0]):
        precisions = [(False, bits) for _, bits in precisions]
    levels = [(recompute, halved, bits) for recompute in (False, True) for halved, bits in precisions]
    if not is_fast:  # emulated bfloat16 is slower than recomputation
        levels.sort(key=lambda level: level[1])
    for recompute, halved, bits in levels:
        is_optional = halved and not is_fast and config.weights == "auto"
        if not (is_optional and is_bf16_slow()) and is_possible(halved, bits):
            if halved:  # autocast lets fp32 adapters meet bfloat16 activations in any module
                can_cast = is_fast or (half is None and device.type != "mps")
                autocast = adapters and can_cast
            else:
                autocast = casts
            mode = MemoryMode(
                halved,
                bits,
                recompute=recompute,
                base=config.base,
                autocast=autocast,
                adapters=adapters,
                home=config.home,
                always_compiles=config.compile,
                uses_fp16=autocast and half == torch.float16,
                may_use_eight_bits=bits == 32 and any(other == 8 for _, other in precisions),
            )
            yield list(_with_forward_sizes(mode, run, device, round_bytes=round_bytes))


def _with_forward_sizes(
    mode: MemoryMode, run: RunConfig, device: torch.device, *, round_bytes: int
) -> Iterator[MemoryMode]:
    """A stage that computes a microbatch in slices and does not keep their graphs needs another forward pass, so such
    modes come last."""
    sizes = forward_sizes(run, on_gpu=has_own_memory(device))
    sliced = [size for size in sizes if size < microbatch_sequences(run)]
    for some, keeps_parts in ((sizes, True), (sliced, False)):
        for kept, size in itertools.product(with_each_retention(mode, run, round_bytes=round_bytes), some):
            at_once = size if size < run.train.batch_sequences else 0
            sized = replace(kept, forward_sequences=at_once, keeps_parts=keeps_parts and size in sliced)
            is_large = run.averaging.method.is_long and size * run.train.sequence_length >= GPU_FORWARD_TOKENS
            if has_own_memory(device) and not mode.recompute and (is_large or not at_once):
                yield replace(sized, chunk_targets=ROOMY_CHUNK_TARGETS)
            yield sized


def with_each_retention(mode: MemoryMode, run: RunConfig, *, round_bytes: int) -> Iterator[MemoryMode]:
    """The mode with each of the `LEAST_RETENTIONS` that the run admits."""
    is_large = run.fragments * round_bytes >= FEWEST_FILE_ROUND_BYTES
    admits_files = is_large and run.averaging.method.has_inner_steps and run.averaging.has_default_codec
    for keep in LEAST_RETENTIONS:
        if admits_files or not keep.in_files:
            yield replace(mode, retention=fit_to_rounds(keep, run, round_bytes=round_bytes))


def fit_to_rounds(keep: Retention, run: RunConfig, *, round_bytes: int) -> Retention:
    """The retention with the room that the run's rounds need, and for no more results than are of use."""
    if keep.in_files:  # the results of a round need no memory there
        return keep
    rounds = run.fragments if run.averaging.method.is_lockstep else keep.max_rounds
    useful_bytes = min(keep.results_bytes, USEFUL_ROUNDS * run.fragments * round_bytes)
    return replace(keep, max_rounds=rounds, results_bytes=max(useful_bytes, rounds * round_bytes))


def _precisions(
    config: PeerConfig, *, sync: bool, exact: bool, adapters: bool, fast_bf16: bool
) -> list[tuple[bool, int]]:
    """(weights in bfloat16, bits of the optimizer), the best first. The optimizer's moments are reduced before the
    weights, because that saves more memory and costs less precision."""
    if sync:  # there is no inner optimizer, and averaging is exact
        return [(False, 32)]
    if exact or config.weights != "auto":
        halved = [config.weights == "bf16"]
    else:  # the values of a frozen base are bfloat16 anyway
        halved = [True] if adapters and fast_bf16 else [False, True]
    bits = [int(config.optimizer_bits)] if config.optimizer_bits != "auto" else [32] if adapters else [32, 8]
    return [(which, count) for which in halved for count in bits if count == min(bits) or which == halved[0]]


def precision_problem(device: torch.device, *, halved: bool, bits: int) -> str:
    problem = fault_of(device, optimizer_feature(splits_weights=halved, bits=bits))
    problem = problem or (eight_bit_problem(device) if bits == 8 else "")
    return problem or (bfloat16_problem(device) if halved else "")


def bfloat16_problem(device: torch.device) -> str:
    """Tries bfloat16 on this device. Returns why it does not work, or ""."""
    try:
        values = torch.eye(8, dtype=torch.bfloat16, device=device).requires_grad_()
        (values @ values).sum().backward()  # type: ignore[no-untyped-call]
    except Exception as error:
        return f"{device} does not compute with bfloat16: {(str(error).splitlines() or [type(error).__name__])[0]}"
    right = values.grad is not None and bool((values.grad == 2).all())
    return "" if right else f"{device} computes wrong results with bfloat16"


@functools.cache
def cpu_bf16_slowdown() -> float:
    """The time of a linear layer's forward and backward products in bfloat16, relative to fp32."""

    def seconds(dtype: torch.dtype) -> float:
        inputs = torch.ones(64, 512, dtype=dtype)
        weight = torch.ones(512, 512, dtype=dtype)
        return min(timeit.repeat(lambda: inputs @ weight.T @ weight, timer=thread_seconds, repeat=5, number=1))

    return seconds(torch.bfloat16) / max(seconds(torch.float32), 1e-9)


class NextMode:
    """The memory modes that a peer can switch to while it trains, after one sequence at a time has run out of memory.

    Recomputation comes first here, unlike in a plan, because a switch to 8-bit moments resets the optimizer.

    `model` returns the model that computes now; that of a stage is replaced when the peer moves. `may_offload_inputs`:
    main memory has room for the inputs of offloaded layers."""

    def __init__(
        self,
        mode: MemoryMode,
        model: Callable[[], CausalModel],
        fragments: FragmentSet,
        *,
        may_offload_inputs: bool = True,
    ) -> None:
        self._mode = mode
        self._model = model
        self._fragments = fragments
        self._recomputed = weakref.WeakSet[CausalModel]()
        self._may_use_eight_bits = mode.may_use_eight_bits
        self._may_offload_inputs = may_offload_inputs and mode.offloads_layers and has_own_memory(fragments.device)

    def __call__(self) -> str:
        """Switch, on the training thread, and describe the change. Returns "" if no mode is left."""
        model = self._model()
        if not (self._mode.recompute or self._mode.offloads_layers) and model not in self._recomputed:
            self._recomputed.add(model)
            set_chunk_targets(model, 0)
            recompute_blocks(model)
            return "activation recomputation"
        if self._may_offload_inputs and not self._fragments.offloads_inputs:
            self._fragments.offloads_inputs = True
            return "the inputs of the layers in main memory"
        if self._may_use_eight_bits and not precision_problem(model.device, halved=self._mode.uses_bf16, bits=8):
            self._may_use_eight_bits = False
            self._fragments.use_eight_bits()
            return "8-bit moments"
        return ""

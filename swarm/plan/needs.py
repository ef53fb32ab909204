"""Estimates a run's requirements: the number of machines, the fragments that each holds, and its total traffic.

Memory comes from the peers' own planner (train/memory/planner.py), for the fewest peers that can hold the model.
Traffic follows from the codecs' encoded sizes. Nothing is trained, measured or sent. Not counted: heartbeats and DHT
(about 2 kB/s), downloads by new peers, and TCP headers (3 %). For speed, duration and cost see outlook.py.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch

from swarm.averaging.decisions.shares import uploaded_fragments
from swarm.averaging.methods import method_of
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.averaging.traffic import USUAL_PEERS, USUAL_UPLOAD_BYTES_PER_S, daily_round_bytes
from swarm.config import PeerConfig, RunConfig
from swarm.host.hardware.device import GPU_RESERVE
from swarm.model.fragments import FragmentSpec, cut, find_blocks, fragments_of
from swarm.model.model_builder import CausalModel
from swarm.model.objectives.training_loss import loss_of
from swarm.model.skeleton import build_skeleton
from swarm.pipeline import microbatch_codec
from swarm.train.memory.memory_planner import HoldingPlan, MemoryPlanner
from swarm.train.memory.microbatches import microbatch_sequences
from swarm.train.memory.mode_selector import MemoryModeSelector
from swarm.train.optim.matrix_optimizer import matrix_optimizer

PUBLISHED_DDP_BYTES, PUBLISHED_BYTES = 633e12, 12.7e12
"""Published bytes sent per machine for GPT-JT (Together, 29 November 2022): with data parallelism, and as trained"""
DDP_VALUE_BYTES = 2
BLOCK_LAUNCHES = 58
"""Kernel launches of a Llama block in a training step, apart from its matrices. Counted on the stand-in GPU"""
MATRIX_LAUNCHES = 8
"""The launches for each matrix: its products, and either those of its adapter or its casts"""
DECODING_LAUNCHES = 4
"""The further launches for a matrix in NF4"""


@dataclass(frozen=True)
class MachineMemory:
    """Memory that a peer may use on one kind of machine."""

    name: str
    main_bytes: int
    gpu_bytes: int = 0
    """0: it trains on the CPU"""


@dataclass(frozen=True)
class FewestMachines:
    """The fewest machines of one kind that together hold every fragment which fits into such a machine."""

    machine: MachineMemory
    holding_plans: tuple[HoldingPlan, ...]
    """The plan of each machine, in the order of the layers"""
    too_large: tuple[int, ...] = ()
    """The fragments that do not fit into such a machine even alone. Larger machines must hold them"""
    too_large_table: str = ""
    """The memory table of the first of those fragments"""


@dataclass(frozen=True)
class Traffic:
    """Bytes that one machine sends over the whole run. It receives about as many."""

    averaging_bytes: float
    pipeline_bytes: float

    @property
    def total_bytes(self) -> float:
        return self.averaging_bytes + self.pipeline_bytes


@dataclass(frozen=True)
class Costs:
    """Message sizes and FLOP counts of a run, from which traffic and speed are computed."""

    total_tokens: int
    rounds: int
    """The number of rounds of each fragment"""
    round_bytes: tuple[int, ...]
    """The encoded size of a contribution, by fragment"""
    forward_bytes: float
    """The activation bytes per token between two stages"""
    back_bytes: float
    """The gradient bytes per token between two stages"""
    parameters: int
    """The number of trainable parameters"""
    step_tokens: int
    """The tokens in one inner step of one peer"""
    round_values: tuple[int, ...] = ()
    """The values in each fragment's flat vector, padding included"""
    forward_flop: tuple[float, ...] = ()
    """FLOPs of the forward pass per token, by fragment"""
    passes: int = 3
    """The work of a training step, in forward passes. The backward pass counts as two, or one where the base is
    frozen"""
    microbatch_tokens: int = 0
    step_flop: tuple[float, ...] = ()
    """FLOPs of Muon's step, by fragment; empty with AdamW, whose step is negligible"""
    launches: tuple[int, ...] = ()
    """The kernel launches of a forward and a backward pass on a GPU, by fragment"""


def fewest_machines(planner: MemoryPlanner, machine: MachineMemory) -> FewestMachines:
    """The fewest peers that hold the model, with their work divided as evenly as their memory allows.
    Assumes that machines have bitsandbytes, and GPUs bfloat16. `planner`: what `planner_of` returns for the run; its
    machine does not matter."""
    on_gpu = machine.gpu_bytes > 0
    selector = MemoryModeSelector(
        replace(
            planner,
            main_bytes=machine.main_bytes,
            gpu_bytes=int((1 - GPU_RESERVE) * machine.gpu_bytes),
            work=replace(planner.work, on_gpu=on_gpu),
        ),
        PeerConfig(),
        device=torch.device("cuda" if on_gpu else "cpu"),
        problem=lambda device, *, halved, bits: "",
        fast_bf16=on_gpu,
    )
    num_fragments = len(planner.sizes)
    whole_model = selector.best((0, num_fragments), "alone")
    if whole_model.memory_plan.fits:
        return FewestMachines(machine, (whole_model,))
    choices = [(one, _even_stages(list(one.fitting()), planner.fragment_work)) for one in selector.compact_planners()]

    def coverage(stages: Sequence[tuple[int, int]]) -> tuple[int, int]:
        return sum(end - first for first, end in stages), -len(stages)

    planner, stages = max(choices, key=lambda choice: coverage(choice[1]))
    holding_plans = [selector.best(stage, "an equal share of the work") for stage in stages]
    too_large = [index for index in range(num_fragments) if not any(first <= index < end for first, end in stages)]
    table = ""
    if too_large:
        table = selector.best((too_large[0], too_large[0] + 1), "").memory_plan.table()
    return FewestMachines(machine, tuple(holding_plans), tuple(too_large), table)


def _even_stages(fitting: Sequence[tuple[int, int]], work: Sequence[float]) -> list[tuple[int, int]]:
    """The fewest stages that cover all fragments which fit, with the least work for the busiest one, then for the next.
    `fitting` must be sorted."""
    best: dict[int, list[tuple[int, int]]] = {}  # by the fragment at which they begin

    def cost(stages: list[tuple[int, int]]) -> tuple[int, list[float]]:
        return len(stages), sorted((sum(work[first:end]) for first, end in stages), reverse=True)

    for index in reversed(range(len(work))):
        options = [[(first, end), *best.get(end, [])] for first, end in reversed(fitting) if first == index]
        best[index] = min(options, key=cost, default=best.get(index + 1, []))
    return best[0]


def scaled_to(run: RunConfig, replicas: int, *, round_tokens: float = 0) -> RunConfig:
    """The run with its total tokens and tokens per round scaled to `replicas` equal peers. Only adaptive runs scale.
    `round_tokens`: what each peer trains in a round, if its line makes that more than `tokens_per_round`."""
    if not run.averaging.pace.follows_peers:
        return run
    total = run.train.total_tokens
    efficiency = method_of(run).pace.efficiency([max(run.averaging.tokens_per_round, round_tokens)] * replicas)
    phases = [replace(phase, tokens=phase.tokens and int(phase.tokens / efficiency)) for phase in run.phases[:-1]]
    return replace(
        run,
        train=replace(run.train, total_tokens=math.ceil(total / efficiency)),
        averaging=replace(run.averaging, tokens_per_round=run.averaging.tokens_per_round * replicas),
        phases=[*phases, *(replace(phase, tokens=None) for phase in run.phases[-1:])],
    )


def costs_of(run: RunConfig) -> Costs:
    whole = build_skeleton(run)
    config = whole.config.get_text_config()
    fragments: Sequence[FragmentSpec] = fragments_of(run, whole)
    layouts: list[FragmentLayout] = [fragment_layout(fragment) for fragment in fragments]
    bits, back_bits = run.wire_bits
    length = run.train.sequence_length
    shape = (1, length, config.hidden_size)
    ids = microbatch_codec.tokens_bytes((1, length), vocabulary=config.vocab_size)
    lora = run.model.lora is not None
    plain = (
        build_skeleton(replace(run, model=replace(run.model, lora=None), phases=[], base_digests=[])) if lora else whole
    )
    has_reference = loss_of(run).has_reference
    flop = block_flop(plain, length=length)
    launches = block_launches(plain, is_nf4=run.model.lora is not None and run.model.lora.base == "nf4")
    optimizer = matrix_optimizer(run.train)
    return Costs(
        run.train.total_tokens,
        math.ceil(run.train.total_tokens / run.averaging.tokens_per_round),
        tuple(layout.usual_bytes(run) for layout in layouts),
        ((1 + has_reference) * microbatch_codec.values_bytes(shape, bits) + ids) / length,
        microbatch_codec.values_bytes(shape, back_bits) / length,
        sum(layout.num_parameters for layout in layouts),
        run.train.batch_sequences * length,
        round_values=tuple(layout.numel for layout in layouts),
        forward_flop=tuple(sum(flop[slice(*fragment.blocks)]) for fragment in fragments),
        passes=(2 if lora else 3) + has_reference,
        microbatch_tokens=microbatch_sequences(run) * length,
        step_flop=tuple(
            sum(optimizer.step_flop(*tensor.shape) for tensor in fragment.tensors if tensor.is_hidden_matrix)
            for fragment in fragments
        )
        if optimizer
        else (),
        launches=tuple(sum(launches[slice(*fragment.blocks)]) for fragment in fragments),
    )


def block_flop(model: CausalModel, *, length: int) -> list[float]:
    """FLOP of one token's forward pass through each block of a model without adapters, in a sequence of `length`.

    Two per matrix weight (the last block includes the LM head), and four per hidden unit and attended token.
    Embeddings are free. All experts of a mixture are counted, which overestimates."""
    config = model.config.get_text_config()
    attention = 4.0 * length * config.hidden_size
    return [
        2.0 * sum(math.prod(tensor.shape) for tensor in block.tensors if not tensor.needs_more_bits) + attention
        for block in cut(model, find_blocks(model)[1])
    ]


def block_launches(model: CausalModel, *, is_nf4: bool) -> list[int]:
    """Kernel launches in a training step for each block of a model without adapters. Stacked experts are left out."""
    per_matrix = MATRIX_LAUNCHES + DECODING_LAUNCHES * is_nf4
    return [
        BLOCK_LAUNCHES + per_matrix * sum(parameter.dim() == 2 for parameter in block.parameters())
        for block in model.get_submodule(find_blocks(model)[0]).children()
    ]


def traffic_of(costs: Costs, part: tuple[int, int], *, replicas: int) -> Traffic:
    """Traffic of a peer that holds the fragments `part`, if `replicas` peers hold each fragment and share the tokens.

    In a round with K members, each sends the others' parts of its contribution, and the result of its own part to all:
    2 (K - 1) / K of a contribution."""
    first, end = part
    each = sum(costs.round_bytes[first:end])
    averaging = costs.rounds * each * 2 * (replicas - 1) / replicas
    sent = (costs.forward_bytes if end < len(costs.round_bytes) else 0.0) + (costs.back_bytes if first > 0 else 0.0)
    return Traffic(averaging, costs.total_tokens / replicas * sent)


def usual_rounds_per_day(
    run: RunConfig, round_bytes: int, *, tokens_per_s: float = 0.0, upload_bytes_per_s: float = USUAL_UPLOAD_BYTES_PER_S
) -> float:
    """Rounds of each fragment. The arguments are those of `daily_round_bytes`."""
    daily = daily_round_bytes(run, round_bytes, tokens_per_s=tokens_per_s, upload_bytes_per_s=upload_bytes_per_s)
    return daily / (uploaded_fragments(1 / USUAL_PEERS, USUAL_PEERS) * round_bytes)


def ddp_bytes(costs: Costs, *, replicas: int) -> float:
    """Bytes that a machine would send with data parallelism: a ring all-reduce of all bf16 gradients at each step,
    among `replicas` machines that each hold the whole model."""
    steps = costs.total_tokens / (replicas * costs.step_tokens)
    return steps * costs.parameters * DDP_VALUE_BYTES * 2 * (replicas - 1) / replicas

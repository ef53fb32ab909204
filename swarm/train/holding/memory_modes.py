"""How a peer uses its memory: precision of weights and optimizer, how many old states it keeps, how much it recomputes.

Each peer chooses for itself; the others notice only how fast it is. Modes are tried from the best to the one that takes
the least memory, so that precision and speed are given up last.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace

import torch

from swarm.config import PeerConfig, RunConfig
from swarm.errors import ConfigError
from swarm.host.retention import FULL_RETENTION, RETENTION_LEVELS, Retention
from swarm.model.compute import split_bf16
from swarm.model.compute.autocast import has_fast_bf16
from swarm.model.lora import cast_frozen_parameters, is_adapted
from swarm.model.model_builder import CausalModel
from swarm.model.recompute import BlockForward, plain_forward, recompute_blocks, train_blocks_with
from swarm.train.optim.moments import eight_bit_problem

RETENTION_WORDS = {"some": ", fewer old versions kept", "little": ", no old versions kept"}


@dataclass(frozen=True)
class MemoryMode:
    uses_bf16: bool = False
    """weights in bfloat16 with 8 further bits (swarm/model/compute/split_bf16.py)"""
    optimizer_bits: int = 32
    retention: Retention = FULL_RETENTION
    recompute: bool = False
    """blocks go forward once more in their backward (swarm/model/recompute.py)"""
    forward_sequences: int = 0
    """sequences in one forward; 0: all of a microbatch"""
    base: str | None = None
    """folder of the frozen base model, in runs that train adapters"""
    autocast: bool = False
    """fp32 weights are multiplied in bfloat16 (swarm/model/compute/autocast.py)"""
    keeps_parts: bool = False
    """with `forward_sequences`: the graphs of all parts of a microbatch are kept, which saves a forward"""
    block_forward: BlockForward = plain_forward
    """a `BlockCompiler`, where the owner asks for it"""

    def prepare_model(self, model: CausalModel) -> None:
        """Convert the weights. The model must be on its device, and its initial state must have been copied."""
        if self.uses_bf16:
            split_bf16.split_parameters(parameter for parameter in model.parameters() if parameter.requires_grad)
            if is_adapted(model):
                cast_frozen_parameters(model, torch.bfloat16)
        self.prepare_blocks(model)

    def prepare_blocks(self, model: CausalModel) -> None:
        """For a model that is joined from prepared parameters, which needs no conversion."""
        if self.recompute:
            recompute_blocks(model, self.block_forward)
        elif self.block_forward is not plain_forward:
            train_blocks_with(model, self.block_forward)

    @property
    def description(self) -> str:
        weights = "bfloat16 weights with 8 further bits" if self.uses_bf16 else "fp32 weights"
        how = "".join([
            ", products in bfloat16" if self.autocast else "",
            ", blocks computed twice" if self.recompute else "",
            f", {self.forward_sequences} sequence{'' if self.forward_sequences == 1 else 's'} at once"
            if self.forward_sequences else "",
            RETENTION_WORDS.get(self.retention.name, ""),
        ])
        return f"{weights}, {self.optimizer_bits}-bit moments{how}"


def memory_modes(
    run: RunConfig, config: PeerConfig, device: torch.device, *, round_bytes: int,
    problem: Callable[..., str] | None = None, fast_bf16: bool | None = None,
) -> Iterator[MemoryMode]:
    """The modes that this machine can use, from the best to the one that takes the least memory. Raises ConfigError
    where `config` asks for one that it cannot use.

    `round_bytes`: the results of one round of the largest fragment, which must be kept until they are applied.
    `problem(device, halved=, bits=)`: why a device cannot compute so, or ""; by default it is tried, which takes time,
    and so only when the iteration gets there. `fast_bf16`: whether it gains by bfloat16; by default it is asked."""
    sync, problem = run.averaging.mode == "sync", problem or _problem
    exact = sync or (run.model.lora is not None and run.model.lora.base == "fp32")
    if exact and config.weights == "bf16":
        kind = "its averaging is sync, which is exact" if sync else "its frozen base is fp32"
        raise ConfigError(
            "--weights bf16 is not for this run", why=f"{kind}: weights are fp32 there", do="leave it out"
        )
    casts = not exact and config.weights == "auto" and (has_fast_bf16(device) if fast_bf16 is None else fast_bf16)
    possible: list[MemoryMode] = []
    for halved, bits in _precisions(config, sync=sync, exact=exact):
        trouble = problem(device, halved=halved, bits=bits)
        if trouble and (str(bits) == config.optimizer_bits or (halved and config.weights == "bf16")):
            asked = f"--weights {config.weights} --optimizer-bits {config.optimizer_bits}"
            raise ConfigError(f"{asked} cannot be used here", why=trouble, do="leave them out")
        if not trouble:
            possible.append(MemoryMode(halved, bits, base=config.base, autocast=casts and not halved))
            yield from _kept(possible[-1], run, round_bytes=round_bytes, levels=RETENTION_LEVELS)
    # modes that cost speed come after those that cost a little precision
    for at_once, keeps_parts in ((0, False), (1, True), (1, False)):
        least = replace(possible[-1], recompute=True, forward_sequences=at_once, keeps_parts=keeps_parts)
        yield from _kept(least, run, round_bytes=round_bytes, levels=RETENTION_LEVELS[1:])


def _kept(
    settings: MemoryMode, run: RunConfig, *, round_bytes: int, levels: Iterable[Retention]
) -> Iterator[MemoryMode]:
    for keep in levels:
        # a step of a sync run averages all fragments at the same time
        rounds = run.fragments if run.averaging.mode == "sync" else keep.max_rounds
        results_bytes = max(keep.results_bytes, rounds * round_bytes)
        yield replace(settings, retention=replace(keep, max_rounds=rounds, results_bytes=results_bytes))


def _precisions(config: PeerConfig, *, sync: bool, exact: bool) -> list[tuple[bool, int]]:
    """(weights in bfloat16, bits of the optimizer), the best first. The optimizer's moments are reduced before the
    weights, because that saves more memory and costs less precision."""
    if sync:  # there is no inner optimizer, and averaging is exact
        return [(False, 32)]
    halved = [False] if exact else [False, True] if config.weights == "auto" else [config.weights == "bf16"]
    bits = [32, 8] if config.optimizer_bits == "auto" else [int(config.optimizer_bits)]
    return [(which, count) for which in halved for count in bits if count == min(bits) or which == halved[0]]


def _problem(device: torch.device, *, halved: bool, bits: int) -> str:
    problem = eight_bit_problem(device) if bits == 8 else ""
    return problem or (bfloat16_problem(device) if halved else "")


def bfloat16_problem(device: torch.device) -> str:
    """Why this device cannot compute with bfloat16, or "". Found out by trying."""
    try:
        values = torch.eye(8, dtype=torch.bfloat16, device=device).requires_grad_()
        (values @ values).sum().backward()  # type: ignore[no-untyped-call]
    except Exception as error:
        return f"{device} does not compute with bfloat16: {(str(error).splitlines() or [type(error).__name__])[0]}"
    right = values.grad is not None and bool((values.grad == 2).all())
    return "" if right else f"{device} computes something else with bfloat16"

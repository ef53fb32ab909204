"""The inner steps and rounds of a peer with the default settings, as jobs of worker.py."""

import asyncio
import contextlib
import math
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from benches.throughput.worker import Lockstep
from simulators import simulated_swarm
from swarm.averaging.methods.pace import LONE_ROUNDS
from swarm.averaging.state.layout import fragment_layout
from swarm.config import PeerConfig, RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.launch.chosen_text import choose_text
from swarm.launch.settings import choose_settings
from swarm.model.fragments import fragments_of
from swarm.model.skeleton import build_skeleton
from swarm.network.wire.keys import Keypair
from swarm.peer.data.training_text import open_text
from swarm.peer.join.first_part import plan_part
from swarm.train.step.training_step import TrainingStep

CPU = torch.device("cpu")
SETTLE_S, LONGEST_ROUND_S = 3.0, 600
"""of the simulated clock"""
PRODUCTS = {"aten::mm", "aten::addmm", "aten::addmm_", "aten::bmm", "quantized::linear_dynamic_fp16"}


def product_seconds(work: Callable[[], object]) -> float:
    """The CPU time of the products with weights in `work`, without attention. The profiler's times are from the wall
    clock, so they are scaled by the share of it for which this process ran."""
    with torch.profiler.profile() as profile:
        began, began_cpu = time.perf_counter(), time.process_time()
        work()
        share = (time.process_time() - began_cpu) / (time.perf_counter() - began)
    events = profile.profiler.kineto_results.events()
    return share * sum(event.duration_ns() for event in events if event.name() in PRODUCTS) / 1e9


def default_run(model: str, file: str, *, lora: bool) -> RunConfig:
    return choose_settings(choose_text(file), model, lora=lora, chat=False)[0]


def round_tokens(run: RunConfig, peers: int) -> int:
    """What each of these peers trains between two rounds."""
    if not run.averaging.adaptive:
        return math.ceil(run.averaging.tokens_per_round / peers)
    return max(run.averaging.tokens_per_round, run.train.total_tokens // LONE_ROUNDS if peers == 1 else 0)


def take_steps(
    lockstep: Lockstep,
    *,
    model: str,
    file: str,
    lora: bool,
    only_products: bool = False,
    base: str | None = None,
    max_memory: int | None = None,
) -> None:
    run = default_run(model, file, lora=lora)
    if lora and base:
        run = replace(run, model=replace(run.model, lora=replace(run.model.lora, base=base)))
    config = PeerConfig(max_memory=max_memory, fragments=f"0:{run.fragments}")
    mode = plan_part(run, config, CPU, statuses={}, peer_id="peer").planner.memory_mode
    print(mode.description)
    held = mode.build_model(run, CPU, with_states=not mode.retention.in_files)
    mode.prepare_model(held.model)
    take_step = TrainingStep(held.stage, held.fragments, run, **mode.step_options(CPU)).train
    train = run.train
    step_tokens = train.sequence_length * train.batch_sequences
    with (
        tempfile.TemporaryDirectory() as cache,
        contextlib.closing(
            open_text(
                run, reader="peer", saved={}, cache=Path(cache), swarm_tokens=lambda: 0, warn=print, files=LocalFiles()
            )
        ) as text,
    ):
        goes_on = lockstep.ready(
            length=train.sequence_length,
            sequences=train.batch_sequences,
            max_round_s=run.averaging.max_round_s,
            values=sum(layout.numel for layout in held.layouts.values()),
            round_steps_alone=round_tokens(run, 1) / step_tokens,
            round_steps_of_three=round_tokens(run, 3) / step_tokens,
        )
        while goes_on:
            batch = text.next_batch(train.batch_sequences)
            step = partial(take_step, batch, train.learning_rate)
            cpu_s = product_seconds(step) if only_products else None
            if not only_products:
                step()
            padding = sum(length for row in batch.segments or () for prefix, length in row[-1:] if prefix == length)
            goes_on = lockstep.done(batch.numel() - padding, cpu_s)


def take_rounds(lockstep: Lockstep, *, model: str, file: str, lora: bool, peers: int, most_values: int) -> None:
    run = default_run(model, file, lora=lora)
    plan_part(run, PeerConfig(), CPU, statuses={}, peer_id="peer")  # it also sets how the process keeps freed memory
    fragments = fragments_of(run, build_skeleton(run))
    fragment = fragments[(len(fragments) - 1) // 2]
    tensors = list(fragment.tensors)
    while len(tensors) > 1 and sum(math.prod(tensor.shape) for tensor in tensors) > most_values:
        tensors.pop()
    layout = fragment_layout(replace(fragment, index=0, tensors=tuple(tensors)))

    def version_of(peer: simulated_swarm.Peer) -> int:
        return peer.averager.states()[0].version

    async def story() -> None:
        world = simulated_swarm.World(run, layout, seed=0)
        swarm = [simulated_swarm.Peer(world, Keypair(bytes([number + 1]) * 32)) for number in range(peers)]
        drift = run.train.learning_rate * torch.randn(layout.numel + peers, generator=torch.Generator().manual_seed(0))

        async def one_round() -> None:
            version = version_of(swarm[0]) + 1
            for number, peer in enumerate(swarm):
                for name, values in layout.views(drift[number:]):
                    peer.parameters[name].data.add_(values)
                peer.averager.trained(round_tokens(run, peers))
            lockstep.restart_clock()
            for _ in range(LONGEST_ROUND_S):
                if all(version_of(peer) >= version for peer in swarm):
                    break
                await asyncio.sleep(1)
            await asyncio.sleep(SETTLE_S)  # weights are written, and results checked
            assert all(version_of(peer) == version and peer.rounds()[-1].contributors == peers for peer in swarm)

        for peer in swarm:
            peer.averager.start()
            peer.start_beating()
        await asyncio.sleep(SETTLE_S)
        await one_round()  # the first has no error feedback, and is not whitened
        goes_on = lockstep.ready()
        while goes_on:
            await one_round()
            goes_on = lockstep.done(peers * layout.numel)

    simulated_swarm.play(story())


JOBS = {"steps": take_steps, "rounds": take_rounds}

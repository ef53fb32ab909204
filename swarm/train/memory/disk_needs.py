"""Estimates all the disk space that a peer needs for a model, and compares it with what is free.

The text, spare copies and exports are not counted: each has its own limit or check.
"""

import contextlib
import shutil
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from huggingface_hub import constants
from huggingface_hub.file_download import repo_folder_name

from swarm.averaging.state import outer_step, policy
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.averaging.traffic import DAY_S, USUAL_PEERS
from swarm.checkpoint.autosave import AUTOSAVE_S
from swarm.checkpoint.scores.validation_record import MILESTONES
from swarm.config import RunConfig
from swarm.errors import DiskFull
from swarm.host.hardware import sensors
from swarm.host.hardware.disk_use import existing_folder, folder_bytes
from swarm.host.hardware.retention import ROUND_BUFFER_BYTES, Retention
from swarm.host.hardware.write_budget import BEST_BYTES, DAILY_BYTES, MAX_APPENDED_ROUNDS, WriteBudget
from swarm.model.architecture import architecture, checkpoint_config, is_folder
from swarm.model.fragments import block_of_each, fragments_of
from swarm.model.skeleton import build_skeleton, skeleton_from_config
from swarm.model.weights.quantized_weights import stored_value_bytes
from swarm.train.memory.memory_planner import HoldingPlan
from swarm.units import format_bytes

WSL_DRIVE = Path("/mnt/c")
"""Where Windows keeps the virtual disk of WSL2, unless the user has moved it"""
COLLECTED_COPIES = 3
"""A peer that only collects a run has its spare copies, a checkpoint and the next one"""


@dataclass(frozen=True)
class DiskPlan:
    """Estimates the disk space that a peer's state needs, and how much it writes in a day.

    The model's download, the text, the best checkpoint, spare copies and exports are not included. While another peer
    is catching up, a peer with its state in memory also writes the results of rounds
    (averaging/commits/result_log.py)."""

    space_bytes: int
    """The least that suffices. With more room, older checkpoints are kept too"""
    daily_bytes: int


def plan_disk(
    run: RunConfig,
    layouts: Sequence[FragmentLayout],
    retention: Retention,
    *,
    rounds_per_day: float,
    num_peers: int = USUAL_PEERS,
    optimizer_bytes: int = 0,
) -> DiskPlan:
    """Plan the disk space and the daily writes of some fragments. `layouts` are those of the held fragments, each of
    which has `num_peers` holders and `rounds_per_day` rounds. `optimizer_bytes` is the size of the inner optimizer's
    state, which is saved when the peer stops."""
    values = sum(layout.numel for layout in layouts)
    state = 4 * values * (1 + outer_step.num_buffers(run))
    budget = WriteBudget.for_checkpoints(0.0, in_files=retention.in_files)
    checkpoints = DAY_S / max(AUTOSAVE_S, budget.steady_interval_s(state))
    if not retention.in_files:
        paused = 4 * values + optimizer_bytes
        return DiskPlan(2 * state + paused, round(min(checkpoints, rounds_per_day * len(layouts)) * state))
    checkpoints = min(rounds_per_day, max(checkpoints, rounds_per_day / MAX_APPENDED_ROUNDS))
    bits = policy.round_bits(run, 0, alone=num_peers == 1)
    results = [layout.usual_bytes(run, bits) for layout in layouts]
    feedback = values // num_peers if num_peers > 1 else 0
    # During a round, the buffer holds both the previous and the new copy of what is kept for that fragment.
    in_round = max((layout.numel for layout in layouts), default=0) / max(1, values)
    buffered = retention.kept_bytes_per_value * values / (1 + in_round)
    lasting = max(0.0, sum(results) + feedback - buffered)
    # A round also holds its results as they arrive, and the others' contributions to this peer's parts.
    transient = [max(0.0, size * (2 - 1 / num_peers) - ROUND_BUFFER_BYTES) for size in results]
    intervals = 2 if num_peers > 1 else 1  # see averaging/decisions/common_versions.py
    appended = sum(results) * min(MAX_APPENDED_ROUNDS, intervals * rounds_per_day / checkpoints) if checkpoints else 0
    paused = 2 * values + optimizer_bytes
    return DiskPlan(
        round(state + max(state + appended, paused) + lasting + max(transient, default=0)),
        round(checkpoints * state + rounds_per_day * (sum(results) + lasting + sum(transient))),
    )


@dataclass(frozen=True)
class DiskNeeds:
    home_bytes: int
    """In the home folder, without which the peer cannot train"""
    optional_bytes: int = 0
    """There too, for the best checkpoint and the cache of a frozen base"""
    download_bytes: int = 0
    """The bytes that are downloaded into the hub's cache"""
    daily_bytes: int = 0
    """Written in a day"""

    @property
    def total_bytes(self) -> int:
        return self.home_bytes + self.optional_bytes + self.download_bytes


def disk_needs(
    run: RunConfig,
    plan: HoldingPlan | None,
    *,
    is_starter: bool = False,
    downloads: bool | None = None,
    rounds_per_day: float = 0.0,
    run_days: float = 1.0,
    num_peers: int = USUAL_PEERS,
) -> DiskNeeds:
    """The disk space, the download and the daily writes of a peer. `plan`: None for a peer that only collects the
    result. `is_starter`: it reads the whole model for the digests. `downloads`: whether the weights come from the hub;
    by default as the run says."""
    fragments = fragments_of(run, build_skeleton(run))
    span = slice(*plan.fragment_span) if plan else slice(None)
    held = fragments[span]
    layouts = [fragment_layout(fragment) for fragment in held]
    values = sum(layout.numel for layout in layouts)
    state = 4 * values * (1 + outer_step.num_buffers(run))
    if downloads is None:
        downloads = run.model.source is not None and not is_folder(run.model.source)
    read = fragments if is_starter else held
    download = _checkpoint_bytes(run, range(read[0].blocks[0], read[-1].blocks[1])) if downloads else 0
    if plan is None:
        return DiskNeeds(COLLECTED_COPIES * state, download_bytes=download)
    mode = plan.planner.memory_mode
    sizes = plan.planner.with_optimizer(mode.optimizer_bits)[span]
    optimizer = sum(size.optimizer_bytes for size in sizes) if run.averaging.method.has_inner_steps else 0
    own = plan_disk(
        run, layouts, mode.retention, rounds_per_day=rounds_per_day, num_peers=num_peers, optimizer_bytes=optimizer
    )
    best = state if held == fragments and plan.planner.validates else 0
    base = sum(size.base_bytes + 2 * size.base_values for size in plan.planner.sizes[span])
    for_best = min(BEST_BYTES, max(0, DAILY_BYTES - own.daily_bytes))
    daily = own.daily_bytes + round(min(for_best, best * rounds_per_day, best * MILESTONES / max(1.0, run_days)))
    if is_starter or downloads or run.model.source is not None:
        return DiskNeeds(own.space_bytes, best + base, download, daily)
    return DiskNeeds(own.space_bytes + base, best, 0, daily)  # the only copy of a base that peers send


def _checkpoint_bytes(run: RunConfig, blocks: range) -> int:
    config = checkpoint_config(run)
    model, tied = skeleton_from_config(architecture(run))
    block_of = block_of_each(model)
    held = {name: one for name, one in model.named_parameters() if block_of[name] in blocks}
    sizes = {name: one.numel() * stored_value_bytes(config, name, one) for name, one in held.items()}
    if tied is not None and sizes.keys() >= set(tied):
        del sizes[tied[0]]
    return round(sum(sizes.values()))


def without_cached(needs: DiskNeeds, run: RunConfig) -> DiskNeeds:
    """The needs without the part of the download that this machine has."""
    if not needs.download_bytes or run.model.source is None:
        return needs
    files = Path(constants.HF_HUB_CACHE, repo_folder_name(repo_id=run.model.source, repo_type="model"))
    tensors = Path(constants.HF_ASSETS_CACHE, "swarm", run.model.source.replace("/", "--"))
    return replace(needs, download_bytes=max(0, needs.download_bytes - folder_bytes([files, tensors])))


def disk_shortage(needs: DiskNeeds, home: Path, *, stored_bytes: int = 0) -> DiskFull | None:
    """The error to report if the disks cannot take what is required. `stored_bytes`: what the run takes already."""
    places = (
        (Path(constants.HF_HUB_CACHE), needs.download_bytes, "set HF_HOME to a folder on another disk"),
        (home, max(0, needs.home_bytes - stored_bytes), "use a folder on another disk with --home"),
    )
    by_disk = Counter[int]()
    for path, num_bytes, _ in places:
        by_disk[existing_folder(path).stat().st_dev] += num_bytes
    for path, num_bytes, remedy in sorted(places, key=lambda place: -place[1]):
        needed = by_disk[existing_folder(path).stat().st_dev]
        if num_bytes and needed > (free := free_disk_bytes(path)):
            return DiskFull(
                "there is too little disk space for this run",
                why=f"it needs {format_bytes(needed)} on the disk of {path}, and {format_bytes(free)} are free",
                do=f"free some space, or {remedy}",
            )
    return None


def free_disk_bytes(path: Path) -> int:
    """The free space on the disk of a path. `path` need not exist yet. The virtual disk of WSL2 claims 1 TB, but grows
    on a drive of Windows."""
    folder = existing_folder(path)
    free_bytes = shutil.disk_usage(folder).free
    if sensors.is_wsl() and not folder.resolve().is_relative_to(WSL_DRIVE.parent):
        with contextlib.suppress(OSError):  # the drives are not mounted
            return min(free_bytes, shutil.disk_usage(WSL_DRIVE).free)
    return free_bytes

"""Tells a peer that its disk is too small, before it downloads or writes a model."""

from collections.abc import Callable
from pathlib import Path

from swarm.config import PeerConfig, RunConfig
from swarm.events import Event, Warning
from swarm.home.run_store import RunStore
from swarm.host.hardware.disk_use import folder_bytes
from swarm.train.memory.disk_needs import disk_needs, disk_shortage, without_cached
from swarm.train.memory.memory_planner import HoldingPlan


def check_disk(
    run: RunConfig, plan: HoldingPlan | None, config: PeerConfig, store: RunStore | None, emit: Callable[[Event], None]
) -> None:
    """Check that the disk has room for the run. Raises DiskFull if the run begins on this machine. A resuming peer gets
    a warning, so that its work goes on. `plan`: as in `disk_needs`. `store`: the run's folder, if there is one."""
    is_resumed = store is not None and store.has_checkpoints()
    downloads = False if config.base is not None else None
    needs = without_cached(disk_needs(run, plan, is_starter=config.new_swarm, downloads=downloads), run)
    error = disk_shortage(needs, Path(config.home), stored_bytes=folder_bytes([store.folder] if store else []))
    if error is None:
        return
    if not is_resumed:
        raise error
    emit(Warning(f"{error.what}: {error.why}. Checkpoints may fail unless you {error.do}"))

"""A stage has only its own part of a frozen base from a folder, and needs the rest to export the result."""

from collections.abc import Callable
from pathlib import Path

from swarm.events import Check, Event
from swarm.host.home import Home
from swarm.host.saved_run import base_file
from swarm.model.base.received_base import base_layouts, is_received, wire_bytes
from swarm.network.network import Network
from swarm.participant.entry.arrive import SwarmEntry
from swarm.store.garbage import spare_budget_bytes
from swarm.train.holding.model_sharing import ModelReceiver


def missing_base_fragments(entry: SwarmEntry) -> list[int]:
    run = entry.run
    folder = entry.base_folder
    if folder is None or not is_received(folder) or not run.shares_base or run.model.source is not None:
        return []
    return [index for index in range(run.fragments) if not base_file(Path(folder), index).is_file()]


def fetch_whole_base(
    entry: SwarmEntry, network: Network, home: Home, spare_disk: int | None, emit: Callable[[Event], None]
) -> None:
    """Download the missing fragments from live peers, if `--spare-disk` allows it. Raises HomeError."""
    if not (missing := missing_base_fragments(entry)):
        return
    run = entry.run
    folder = Path(str(entry.base_folder))
    size = sum(wire_bytes(run, layout) for index, layout in enumerate(base_layouts(run)) if index in missing)
    if size <= spare_budget_bytes(spare_disk, folder):
        receiver = ModelReceiver(run, network, folder, say=lambda text: emit(Check("model", text, 0.0)), home=home.path)
        network.run(receiver.fetch(missing))

"""A stage has only its own part of a frozen base from a folder, and needs the rest to export the result."""

from collections.abc import Callable

from swarm.events import Check, Event
from swarm.home.home import Home
from swarm.model.base.received_base import base_layouts, wire_bytes
from swarm.network.network import Network
from swarm.peer.join.arrive import SwarmEntry
from swarm.peer.join.model_sharing import ModelReceiver
from swarm.store.garbage import spare_budget_bytes
from swarm.store.inputs import base_file, is_received


def missing_base_fragments(entry: SwarmEntry) -> list[int]:
    run = entry.run
    if not is_received(entry.base_folder) or not run.shares_base or run.model.source is not None:
        return []
    return [index for index in range(run.fragments) if not base_file(entry.store.objects, run, index).is_file()]


def fetch_whole_base(
    entry: SwarmEntry, network: Network, home: Home, spare_disk: int | None, emit: Callable[[Event], None]
) -> None:
    """Download the missing fragments from live peers, if `--spare-disk` allows it. Raises HomeError."""
    if not (missing := missing_base_fragments(entry)):
        return
    run, store = entry.run, entry.store
    size = sum(wire_bytes(run, layout) for index, layout in enumerate(base_layouts(run)) if index in missing)
    if size <= spare_budget_bytes(spare_disk, store.folder):
        receiver = ModelReceiver(run, network, store, say=lambda text: emit(Check("model", text, 0.0)), home=home.path)
        network.run(receiver.fetch(missing))

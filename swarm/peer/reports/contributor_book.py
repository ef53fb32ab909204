"""Who has trained how much of a run, and what they call themselves: for the peer's page and the model card.

Names are kept in names.json of the run's folder, so that a peer that has left keeps its name.
"""

import asyncio
import json
import time
from collections.abc import Collection, Mapping

from swarm.averaging.state.credit import Credit
from swarm.home.run_store import RunStore
from swarm.network.wire.keys import friendly_name
from swarm.network.wire.records import Status
from swarm.store.model_bundle import MAX_KEPT_NAMES
lazy from swarm.averaging.catch_up.ask_credit import SwarmCredit
lazy from swarm.averaging.run_view import RunView
lazy from swarm.network.network import Network

SMALL_SWARM = 64
LOOKED_S = 10.0
"""A page that is open in a browser looks more often than this"""


class ContributorBook:
    def __init__(self, store: RunStore, network: Network, num_fragments: int) -> None:
        self._file = store.names
        self._names = read_names(store)
        self._saved = self._names
        self._met: dict[str, str] = {}
        """The names of recently present peers, including those without credit so far"""
        self._credit = SwarmCredit(network.endpoint, network.directory, num_fragments)
        self._own: dict[int, Credit] = {}
        """The credit of the held fragments, which outlasts the averager of a peer that has left"""
        self._looked_at = float("-inf")

    def poll(self, view: RunView | None, statuses: Mapping[str, Status]) -> tuple[Credit, Mapping[str, str]]:
        """Who has trained how much of the model, as far as this peer knows, and the names of contributors by their peer
        id. Any thread may call it."""
        self._looked_at = time.monotonic()
        return self._update(view, statuses)

    def note_names(self, statuses: Mapping[str, Status]) -> None:
        """Remember the names of present peers, since one can contribute and leave between two calls of `save`."""
        self._met = learned_names(self._met, statuses, statuses)

    async def refresh(self, view: RunView | None) -> None:
        """Ask others about the fragments that this peer does not hold, while the page is being viewed. In a small
        swarm, also save new names at once, since `swarm remove` looks them up."""
        if len(self._met) <= SMALL_SWARM and not self._met.items() <= self._saved.items():
            await asyncio.to_thread(self.save, view, {})
        if time.monotonic() - self._looked_at < LOOKED_S:
            await self._credit.refresh(_own_credit(view))

    def save(self, view: RunView | None, statuses: Mapping[str, Status]) -> None:
        """Write the names that are new."""
        _, names = self._update(view, statuses)
        if names != self._saved:
            self._file.write_soon(json.dumps(names, indent=1))
            self._saved = names

    def _update(self, view: RunView | None, statuses: Mapping[str, Status]) -> tuple[Credit, dict[str, str]]:
        if view is not None:
            self._own = _own_credit(view)
        credit = self._credit.of_model(self._own)
        is_small = len(self._met) <= SMALL_SWARM  # a friend may earn all their credit while this peer is away
        met = {peer_id: name for peer_id, name in self._met.items() if is_small or peer_id in credit}
        names = self._names = learned_names({**self._names, **met}, statuses, credit)
        return credit, names


def learned_names(
    known: Mapping[str, str], statuses: Mapping[str, Status], contributors: Collection[str]
) -> dict[str, str]:
    """The known names and those of present contributors, by peer id. Names that were made from a peer id are left
    out."""
    present = {
        peer_id: status.name
        for peer_id, status in statuses.items()
        if peer_id in contributors and status.name and status.name != friendly_name(peer_id)
    }
    return dict([*{**known, **present}.items()][-MAX_KEPT_NAMES:])


def save_names(store: RunStore, statuses: Mapping[str, Status]) -> None:
    """Add the names of these peers of a small swarm, which `swarm remove` looks up."""
    known = read_names(store)
    names = learned_names(known, statuses, statuses)
    if names != known and len(statuses) <= SMALL_SWARM:
        store.names.write_soon(json.dumps(names, indent=1))


def read_names(store: RunStore) -> dict[str, str]:
    """Peer id -> name, as the peer with this run folder has saved them. Empty where the file is missing or damaged."""
    found = store.names.read_dict() or {}
    return {peer_id: name for peer_id, name in found.items() if isinstance(name, str)}


def _own_credit(view: RunView | None) -> dict[int, Credit]:
    return {state.fragment: state.credit for state in view.states()} if view is not None else {}

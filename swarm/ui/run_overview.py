"""What a monitor shows of a run beyond the statuses of its peers: the outlook, the held-out loss and the result.

A live peer sends it on request. When all peers have left, it is read from the home folder.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from swarm.averaging.catch_up.tips import ASK_S
from swarm.checkpoint.scores.scorecard import ContributorShare
from swarm.checkpoint.scores.validation_record import MAX_CURVE_POINTS
from swarm.config import RunConfig
from swarm.errors import NetworkError, PeerRefused, SwarmError
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.network.network import Network
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Strict, TokenCount
from swarm.peer.reports.model_size import stored_parameters
from swarm.peer.reports.stage_map import Blocks
from swarm.store.models import stored_progress
from swarm.ui.recalled_run import MAX_ROWS, LastView
from swarm.ui.stored_run import stored_status
lazy from swarm.ui.dashboard import Dashboard, WatchedPeer

MAX_OVERVIEW_BYTES = 64 * 1024
MAX_ASKED = 3
POLL_S = 3.0
"""How often a monitor asks, whatever its --interval, since peers leave soon after the end of a run"""
LINGER_S = POLL_S + 2.0
_Figure = Annotated[float, Field(ge=0, le=1e12)]


class RunOverview(Strict):
    tokens: TokenCount = 0
    total_tokens: TokenCount = 0
    parameters: TokenCount = 0
    """Both are 0 if they are unknown"""
    seconds_left: _Figure | None = None
    is_complete: bool = False
    held_out_loss: _Figure | None = None
    bits_per_byte: _Figure | None = None
    """Both of the result, or else of the newest validation"""
    curve: Annotated[list[tuple[TokenCount, _Figure]], Field(max_length=MAX_CURVE_POINTS)] = []
    """The tokens and the loss of each validation"""
    contributors: Annotated[list[ContributorShare], Field(max_length=MAX_ROWS + 1)] = []


def overview_of(status: Mapping[str, Any], store: RunStore, *, tokens: int, is_complete: bool) -> RunOverview:
    """Build the overview that the monitor shows. `status` is a `Dashboard.document`, whose progress can be from before
    the last round. Raises ValueError."""
    progress = status["progress"] or {}
    validations = [one for one in status["validations"] if one["loss"] is not None and one["reward"] is None]
    newest = validations[-1] if validations else {}
    result = (status["complete"] or {}).get("result") or {}
    scores = {one["name"]: one["after"] for one in result.get("scores", ())}
    return RunOverview(
        tokens=tokens,
        parameters=stored_parameters(store),
        total_tokens=progress.get("total_tokens", 0),
        seconds_left=None if is_complete else progress.get("seconds_left"),
        is_complete=is_complete,
        held_out_loss=scores.get("loss", newest.get("loss")),
        bits_per_byte=(result.get("bits_per_byte") or {}).get("after", newest.get("bits_per_byte")),
        curve=[(one["swarm_tokens"], one["loss"]) for one in validations],
        contributors=[ContributorShare(**row) for row in status["contributors"] or result.get("contributors", ())],
    )


class OverviewServer:
    """Answers monitors from its creation on."""

    def __init__(self, network: Network, dashboard: Dashboard, peer: WatchedPeer, store: RunStore) -> None:
        self._dashboard = dashboard
        self._peer = peer
        self._store = store
        self._asked_at = -math.inf
        network.endpoint.register_handler("overview", self._answer, rate=CallRate(1.0, burst=4))

    def wait_for_monitors(self) -> None:
        """Give the monitors that follow this peer the time to fetch the result."""
        if time.monotonic() - self._asked_at < 2 * LINGER_S:
            time.sleep(LINGER_S)

    def _current(self) -> RunOverview:
        status = self._dashboard.document()
        return overview_of(status, self._store, tokens=self._peer.swarm_tokens(), is_complete=self._peer.is_complete())

    async def _answer(self, *_: object) -> tuple[dict[str, Any], bytes]:
        self._asked_at = time.monotonic()
        try:
            overview = await asyncio.to_thread(self._current)
        except ValueError:
            raise PeerRefused("this peer's figures are out of range") from None
        return {}, overview.model_dump_json().encode()


class OverviewReader:
    """Keeps the newest overview that a monitor has found."""

    def __init__(self, run: RunConfig, home: Path) -> None:
        self._run = run
        self._home = home.expanduser()
        self._read_at_ns = 0
        self.newest: RunOverview | None = None

    def refresh(self, network: Network, credited: Collection[str]) -> None:
        """Ask the owner, or else a peer that is invited or has contributed."""
        owner = self._run.access.owner if self._run.access is not None else None
        statuses = network.directory.alive()
        believed = [one for one in statuses if (self._run.trusts(one) or one in credited) and statuses[one].held()]
        believed.sort(key=lambda one: (statuses[one].is_dormant, one != owner, one))
        for peer_id in believed[:MAX_ASKED]:
            with contextlib.suppress(NetworkError, ValueError):
                call = network.endpoint.call(peer_id, "overview", deadline_s=ASK_S, max_answer=MAX_OVERVIEW_BYTES)
                self.newest = RunOverview.model_validate_json(network.run(call)[1])
                return
        if self.newest is not None:
            self.newest = self.newest.model_copy(update={"seconds_left": None})
        self.read_stored()

    def stored_blocks(self) -> Blocks:
        """The blocks of each fragment, if the home folder's peer has taken part in the run."""
        return LastView.read(RunStore.of(self._home, self._run.run_id)).blocks

    def read_stored(self) -> None:
        """Take the home folder's figures, unless it lacks the run or friends have trained further."""
        store = RunStore.of(self._home, self._run.run_id)
        with contextlib.suppress(OSError, ValueError, SwarmError):
            changed_at_ns = max(path.stat().st_mtime_ns for path in (store.folder, store.events.path))
            if changed_at_ns == self._read_at_ns:
                return
            self._read_at_ns = changed_at_ns
            stored = stored_progress(store, self._run, is_quick=True)
            if self.newest is None or stored.tokens >= self.newest.tokens:
                status = stored_status(Home.open(self._home, exclusive=False), self._run.run_id)
                self.newest = overview_of(status, store, tokens=stored.tokens, is_complete=stored.is_complete)

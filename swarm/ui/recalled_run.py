"""Reads what the views show of a run while its peer is not in the swarm: before it joins, in a pause, and later."""

import contextlib
import dataclasses
import json
from dataclasses import dataclass, field
from typing import Any

lazy from pydantic import TypeAdapter

from swarm.config import run_from_json
from swarm.config.describe import model_name
from swarm.errors import HomeError, SwarmError
from swarm.events import Complete, MemberScore, Progress, Warning
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore, StoredProgress
from swarm.store.checkpoints import listed_states
from swarm.store.models import stored_progress
from swarm.ui.journal import has_left, last_ending, last_progress
from swarm.units import format_count
lazy from swarm.averaging.state.credit import mean_credit
lazy from swarm.peer.reports.contributor_book import read_names
lazy from swarm.ui.contributors import contributor_rows

MAX_ROWS = 100
"""Limit on the rows of the tables of peers and contributors"""


@dataclass(frozen=True)
class LastView:
    """What a peer has shown that only a member of the swarm knows. A pause replaces the process, so it is stored."""

    peer_id: str = ""
    can_invite: bool = False
    blocks: list[tuple[int, int]] = field(default_factory=list)
    """The block range of each fragment"""
    warned: tuple[tuple[float, Warning], ...] = ()
    members: tuple[MemberScore, ...] = ()

    @classmethod
    def read(cls, store: RunStore) -> LastView:
        """An empty view if the file is missing or damaged."""
        return store.last_view.read(lambda content: TypeAdapter(cls).validate_python(json.loads(content))) or cls()

    def write(self, store: RunStore) -> None:
        with contextlib.suppress(HomeError):  # checkpoints report a full disk
            store.last_view.write(json.dumps(dataclasses.asdict(self)))


@dataclass(frozen=True)
class RecalledRun:
    run_id: str = ""
    model: str = ""
    progress: Progress | None = None
    contributors: list[dict[str, Any]] = field(default_factory=list)
    ending: Complete | None = None
    view: LastView = LastView()
    unsaved_until: int = 0
    """The tokens that the swarm had when this peer ended without saving them; 0 if it has saved its work"""

    @classmethod
    def read(cls, store: RunStore) -> RecalledRun:
        """Read what a run's folder says of it. Damaged files are left out. Large weights are not read, so this is
        quick for a model of any size."""
        model, unsaved_until = "", 0
        progress = reported = last_progress(store)
        with contextlib.suppress(OSError, SwarmError):
            run = run_from_json(store.config.path.read_bytes())
            model = model_name(run)
            progress = reported and _as_stored(reported, stored_progress(store, run, is_quick=True))
        if reported and progress and progress.swarm_tokens < reported.swarm_tokens and not has_left(store):
            unsaved_until = reported.swarm_tokens
        progress = progress and at_rest(progress)
        ending = None if store.result_signature() is None else last_ending(store)
        return cls(
            store.run_id, model, progress, _stored_contributors(store), ending, LastView.read(store), unsaved_until
        )

    def unsaved_warning(self) -> str:
        """Why the progress is less than was shown before. Only if there is `unsaved_until`."""
        assert self.progress is not None
        reached = format_count(self.unsaved_until)
        saved = format_count(self.progress.swarm_tokens)
        return (
            f"this peer ended at {reached} tokens without saving, and its checkpoint has {saved}. "
            "The rest is trained again, unless another peer has it"
        )


def _as_stored(progress: Progress, stored: StoredProgress) -> Progress:
    """Work that is in no checkpoint has to be repeated, and the owner may have changed the run's length."""
    length = stored.tokens + stored.missing_tokens if stored.missing_tokens else stored.total_tokens
    return dataclasses.replace(progress, total_tokens=length, trained_tokens=stored.tokens, swarm_tokens=stored.tokens)


def at_rest(progress: Progress) -> Progress:
    """The progress without the figures that hold only while the peer is in the swarm."""
    return dataclasses.replace(
        progress, tokens_per_s=0.0, seconds_left=None, memory_bytes=0, peers=1, names=[], stages=[]
    )


def _stored_contributors(store: RunStore) -> list[dict[str, Any]]:
    """The credit in the newest checkpoint whose headers can be read."""
    for _, states in listed_states(store, store.checkpoints):
        with contextlib.suppress(*UNREADABLE):
            tables = [state.credit for state in states]
            return contributor_rows(mean_credit(tables), read_names(store), most=MAX_ROWS)
    return []

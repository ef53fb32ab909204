"""Collects the state of a running peer for its web page, `swarm status` and Prometheus."""

import contextlib
import dataclasses
import math
import re
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from swarm.checkpoint.scores.validation_record import read_validations, shown_curve
from swarm.config import RunConfig
from swarm.errors import SwarmError
from swarm.events import HANDOVER, Activity, Complete, Event, Operations, Progress, Warning
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_run
from swarm.host.libraries.installation import ARCHIVE
from swarm.host.program import runnable
from swarm.peer.reports.stage_map import format_stage
from swarm.ui.blocks import ending_block, wrap_words
from swarm.ui.curve_start import curve_start
from swarm.ui.ending import home_option
from swarm.ui.journal import json_safe
from swarm.ui.peer_summary import summarize_peer
from swarm.ui.recalled_run import MAX_ROWS, LastView, RecalledRun, at_rest
from swarm.ui.status import (
    UiState,
    activity_line,
    age_of,
    answer_rows,
    apply_event,
    detail_lines,
    handover_line,
    headline,
    outlook_fields,
    trend_of,
)
from swarm.units import printable
lazy from swarm.averaging.state.credit import Credit
lazy from swarm.checkpoint.scores.scorecard import Scorecard
lazy from swarm.peer.invitations.inviting import named_invitation
lazy from swarm.ui.contributors import contributor_rows
lazy from swarm.ui.scorecard_text import scorecard_lines

if TYPE_CHECKING:
    from swarm.network.wire.records import Status as PeerStatus

MAX_POINTS = 600
"""Limit on the points of the loss curve; beyond it, every other point is dropped"""
SECRET_CHECKS = ("page", "phone")
"""Checks that contain the secret link that controls the peer"""
METRICS = {
    "loss": ("loss", "Recent training loss of this peer, in nats per token"),
    "tokens": ("peer_tokens_total", "Tokens that this peer has trained since it started"),
    "swarm_tokens": ("committed_tokens", "Tokens of the swarm in finished rounds"),
    "total_tokens": ("run_tokens", "Tokens at which the run is complete"),
    "tokens_per_s": ("tokens_per_second", "Speed of the swarm"),
    "peers": ("peers", "Peers that are alive"),
    "bytes_sent": ("sent_bytes_total", "Bytes sent to other peers"),
    "download_bytes_sent": ("download_sent_bytes_total", "Bytes sent to peers that were joining or catching up"),
    "bytes_received": ("received_bytes_total", "Bytes received from other peers"),
    "memory_bytes": ("memory_bytes", "Main memory of this peer"),
    "reward": ("reward", "Mean reward of this peer's recent samples"),
    "answer_tokens": ("answer_tokens", "Mean length of this peer's recent samples"),
    "no_signal": ("no_signal_ratio", "Share of recent groups whose rewards were all equal"),
}
"""The name and the meaning of each field of `Progress`"""
_TERMINAL_HINT = re.compile(r"[;.] [^;.]*Ctrl\+C[^;]*|, or \w+=True in Python")
_UNSAVED_TOPIC = "unsaved work"


class WatchedPeer(Protocol):
    alive_statuses: dict[str, PeerStatus]
    """The statuses of the live peers, this peer's own first"""
    blocks: list[tuple[int, int]]
    """The block range of each fragment"""
    home: Home

    @property
    def run(self) -> RunConfig: ...
    def contributors(self) -> tuple[Credit, Mapping[str, str]]: ...
    def swarm_tokens(self) -> int: ...
    def is_complete(self) -> bool: ...


class Dashboard:
    """A listener for `Bus.listen`. Any thread may read it.

    It describes one run. What the events and the watched peer have not told yet comes from that run's folder."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._lock = threading.Lock()
        self._status = UiState()
        self._curve = Curve()
        self._peer: WatchedPeer | None = None
        self._home: Home | None = None
        self._recalled = RecalledRun()
        self.is_pause_asked: Callable[[], bool] = lambda: self._status.activity.state == "paused"
        """Whether there is a pause that Resume ends, as opposed to one by the hours. It may not have begun yet"""

    @property
    def state(self) -> UiState:
        return self._status

    def __call__(self, event: Event) -> None:
        with self._lock:
            self._status = apply_event(self._status, event, time.time())
            if isinstance(event, Progress):
                self._curve.add(round(time.monotonic() - self._began, 1), event.loss)
                if event.swarm_tokens >= self._recalled.unsaved_until:
                    self._status = apply_event(self._status, Warning("", _UNSAVED_TOPIC, is_over=True))

    def watch(self, peer: WatchedPeer) -> None:
        """Show the swarm as this peer sees it."""
        self._peer = peer

    def invite(self, name: str) -> dict[str, Any]:
        """A new invitation to the run. Raises SwarmError."""
        if self._peer is not None:
            return named_invitation(self._peer.home, self._peer.run, name, home_option(self._peer.home))
        if self._home is None:
            raise SwarmError("this peer has not joined its run yet", do="try again when it trains")
        return named_invitation(self._home, saved_run(self._home, self._recalled.run_id), name, home_option(self._home))

    def attachment(self) -> Path | None:
        """The copy of swarm that `invite` has written for a friend, if any."""
        home = self._peer.home if self._peer else self._home
        return home.path / ARCHIVE if home and (home.path / ARCHIVE).is_file() else None

    def recall(self, home: Home, run_id: str) -> None:
        """Show a stored run until the peer has joined it."""
        store = home.run_store(run_id, make=False)
        self._show_recalled(store, RecalledRun.read(store))
        self._home = home

    def enter(self, store: RunStore) -> None:
        """Show the run that the peer is joining, in place of any other. Commands take an id in the status as a sign
        that they can act on the run, so that waits for `Ready`."""
        if self._recalled.run_id != store.run_id:
            self._home = None
            self._show_recalled(store, dataclasses.replace(RecalledRun.read(store), run_id=""))

    def _show_recalled(self, store: RunStore, recalled: RecalledRun) -> None:
        kept = recalled.progress if recalled.unsaved_until else None
        self.recall_validations(store.folder, kept.swarm_tokens if kept else math.inf)
        text = recalled.unsaved_warning() if recalled.unsaved_until else ""
        with self._lock:
            self._recalled = recalled
            self._status = dataclasses.replace(self._status, progress=None, version=0, members=recalled.view.members)
            if recalled.progress is not None:
                self._status = apply_event(self._status, recalled.progress)
            self._status = apply_event(self._status, Warning(text, _UNSAVED_TOPIC, is_over=not text), time.time())

    def save_view(self) -> None:
        """Store what the next `recall` cannot derive from the run's other files."""
        status = self._status
        peer = self._peer
        if peer is not None and (ready := status.ready) is not None:
            view = LastView(ready.peer_id, ready.can_invite, peer.blocks, status.warned, status.members)
            view.write(peer.home.run_store(ready.run_id))

    def recall_validations(self, folder: Path, tokens: float) -> None:
        """Restore the validation curve from a run's folder. Results beyond these `tokens` are of work that is lost."""
        record = read_validations(RunStore(folder))
        curve = tuple(one for one in record.curve if one.swarm_tokens <= tokens) if record else ()
        with self._lock:
            self._status = dataclasses.replace(self._status, validations=curve)

    def document(self, last: Activity | None = None) -> dict[str, Any]:
        """The data that the page shows, ready for JSON. `last`: the state in which this process ends, if it does."""
        with self._lock:
            status, curve, peer, recalled = self._status, list(self._curve.points), self._peer, self._recalled
        # `complete` waits for the swarm, where the owner may have extended the run. The page keeps the result meanwhile
        ending = recalled.ending if recalled.ending and (peer is None or peer.is_complete()) else None
        if peer is None and status.activity.state == "paused":
            earlier = (one for one in recalled.view.warned if one[1].topic != _UNSAVED_TOPIC)
            status = dataclasses.replace(status, warned=(*earlier, *status.warned))
        if last is not None:
            activity = Activity("complete") if last.state == "stopped" and (status.complete or ending) else last
            progress = status.progress and at_rest(status.progress)
            status = dataclasses.replace(status, activity=activity, progress=progress, operations=Operations([]))
        if peer is None:
            # a scorecard has the credit for the whole model, and a stage's checkpoint only for its layers
            rows = [] if status.complete and status.complete.result else recalled.contributors
            found = page_data(status, curve, {}, rows, blocks=recalled.view.blocks, recalled=recalled)
        else:
            rows = contributor_rows(*peer.contributors(), most=MAX_ROWS)
            found = page_data(status, curve, peer.alive_statuses, rows, blocks=peer.blocks, recalled=recalled)
        found |= {"stored_ending": ending and ending.as_json(), "is_last": last is not None}
        found |= {"is_pause_asked": self.is_pause_asked(), **_result_texts(status, status.complete or ending)}
        return dict(json_safe(found))

    def lines(self) -> list[str]:
        """A short summary for a terminal."""
        status = self._status
        run_id = status.ready.run_id if status.ready else self._recalled.run_id
        model = printable(status.ready.model if status.ready else self._recalled.model)
        answers = [f"{label}: {text}" for label, text in answer_rows(status, verbose=True)]
        warnings = [wrap_words(runnable(f"warning: {printable(text)}"), 79, indent=" " * 9) for text in status.warnings]
        links = [f"{check.name}: {check.text}" for check in status.checks if check.name in SECRET_CHECKS]
        run = [f"run: {run_id}  {model}".rstrip()] if run_id else []
        ending = ending_block(status.complete).splitlines() if status.complete else []
        warned = [line for warning in warnings for line in warning.splitlines()]
        is_pending = self.is_pause_asked() and status.activity.state != "paused"
        answers += ["pause: asked for, and begins as soon as it can"] * is_pending
        return [headline(status), *answers, *warned, *ending, "", *detail_lines(status), *run, *links]

    def metrics(self) -> str:
        """The peer's metrics, in the text format of Prometheus."""
        status = self._status
        is_training = status.activity.state == "training"
        values: list[tuple[str, str, float | None]] = [("training", "1 while this peer trains", float(is_training))]
        if status.progress is not None:
            values += [(name, text, getattr(status.progress, key)) for key, (name, text) in METRICS.items()]
        values += [("held_out_loss", "Loss on held-out text", result.loss) for result in status.validations[-1:]]
        values += [("held_out_reward", "Reward on held-out prompts", one.reward) for one in status.validations[-1:]]
        if status.counted_share is not None:
            values.append(("counted_ratio", "Share of this peer's recent work that counted", status.counted_share))
        return "".join(
            f"# HELP swarm_{name} {text}\n# TYPE swarm_{name} {'counter' if name.endswith('_total') else 'gauge'}\n"
            f"swarm_{name} {value}\n"
            for name, text, value in values
            if value is not None
        )


class Curve:
    """The loss over time since the start. It is downsampled as the run gets longer."""

    def __init__(self) -> None:
        self.points: list[tuple[float, float]] = []
        self._every = 1
        self._count = 0

    def add(self, seconds: float, loss: float) -> None:
        self._count += 1
        if self._count % self._every == 0:
            self.points.append((seconds, loss))
        if len(self.points) > MAX_POINTS:
            self.points, self._every = self.points[1::2], 2 * self._every


def page_data(
    status: UiState,
    curve: list[tuple[float, float]],
    statuses: Mapping[str, PeerStatus],
    contributors: Sequence[dict[str, Any]] = (),
    *,
    blocks: Sequence[tuple[int, int]] = (),
    recalled: RecalledRun = RecalledRun(),  # noqa: B008  # it is frozen
) -> dict[str, Any]:
    """The data that the page shows. `blocks`: the block range of each fragment, if known. A pure function."""
    now = status.progress
    ready = status.ready
    held = [set(peer.held()) for peer in statuses.values()]
    fragments = len(blocks) or max((len(peer.tips) for peer in statuses.values()), default=0)

    def layers(indices: Collection[int]) -> str:
        return format_stage(indices, blocks) if indices and blocks else ""

    return {
        "headline": headline(status),
        "doing": _TERMINAL_HINT.sub("", activity_line(status.activity)),
        "outlook": [] if status.complete else outlook_fields(status),
        "handover": handover_line(status),
        "activity": status.activity.as_json(),
        "operations": status.operations.running,
        "model": ready.model if ready else recalled.model,
        "peer_id": ready.peer_id if ready else recalled.view.peer_id,
        "trend": trend_of(status.validations),
        "can_invite": ready.can_invite if ready else recalled.view.can_invite,
        "maddrs": ready.maddrs if ready else [],
        "validations": [result.as_json() for result in shown_curve(status.validations)],
        "member_scores": [score.as_json() for score in status.members],
        "held_out_age": age_of(status.validations[-1]) if status.validations else "",
        "counted": status.counted_share,
        "complete": status.complete and status.complete.as_json(),
        "run_id": ready.run_id if ready else recalled.run_id,
        "left": status.left,
        "join": ready.join if ready and not ready.invite else "",
        "checks": [check.as_json() for check in status.checks if check.name not in (*SECRET_CHECKS, HANDOVER)],
        "progress": now.as_json() if now else None,
        "times_less": times_less(now),
        "curve": curve,
        "curve_start": curve_start(curve),
        "validations_start": curve_start([(one.swarm_tokens, one.loss) for one in status.validations]),
        "rounds": [event.as_json() for event in reversed(status.rounds)],
        "fragments": fragments,
        "fragment_layers": [layers([index]) for index in range(len(blocks))],
        "missing": layers(set(range(fragments)).difference(*held)) if held else "",
        "peers": [
            {**summarize_peer(peer), "peer_id": peer_id, "held": sorted(peer.held()), "layers": layers(peer.held())}
            for peer_id, peer in list(statuses.items())[:MAX_ROWS]
        ],
        "contributors": contributors,
    }


def _result_texts(status: UiState, complete: Complete | None) -> dict[str, Any]:
    """The warnings, newest first, and the remarks on a result. Its scorecard has a section of its own, and its warnings
    stand with the others."""
    card = None
    with contextlib.suppress(ValueError):  # that of a damaged journal
        card = Scorecard.model_validate(complete.result) if complete and complete.result else None
    warned: list[tuple[float | None, str]] = [(at, warning.text) for at, warning in status.warned]
    warned += [(None, text) for text in card.warnings] if card else []
    elsewhere = scorecard_lines(card) if card else []
    summary = complete.summary if complete else []
    return {
        "warnings": [runnable(text) for _, text in reversed(warned)],
        "warned_at": [at for at, _ in reversed(warned)],
        "remarks": " ".join(line for line in summary if line not in elsewhere and not line.startswith((" ", "On "))),
    }


def times_less(now: Progress | None) -> float | None:
    """How many times as much data parallelism would have sent; None where it would have sent less, or nothing is
    known. Downloads are left out, since newcomers need them with either method."""
    if now is None:
        return None
    sent = now.bytes_sent - now.download_bytes_sent
    return now.data_parallel_bytes / sent if 0 < sent <= now.data_parallel_bytes else None

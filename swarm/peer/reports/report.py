"""Reports a peer's view of itself and the swarm to the user: progress, contributors and missing fragments."""

import dataclasses
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Protocol

import psutil

from swarm.averaging.averager import Averager
from swarm.averaging.gate import STALLS, Reason
from swarm.averaging.methods import method_of
from swarm.averaging.run_view import RunView
from swarm.averaging.spares.last_holders import UNKNOWN_HOLDER
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.traffic import DailyTraffic, daily_round_bytes
from swarm.config import RunConfig
from swarm.config.data import TASK_FORMATS
from swarm.events import Activity, Contributors, Event, Progress, Warning
from swarm.network.network import Network
from swarm.network.wire.keys import friendly_name
from swarm.network.wire.records import Status
from swarm.peer.reports.stage_map import Blocks, describe_stages, format_stage, held_stages
from swarm.train.meter import TrainingMeter
from swarm.train.schedule import TrainingSchedule
from swarm.units import format_names

MAX_NAMES, MAX_PROGRESS_NAMES = 1000, 8
GRADIENT_VALUE_BYTES = 2
NO_WORK_TOPIC = "no work"
STUCK_TOPIC = "stuck peers"
DOWNLOAD_METHODS = ("refs", "manifest", "chunk")
"""RPC methods that other peers call to join or catch up"""


class ReportedPeer(Protocol):
    run: RunConfig
    network: Network
    averager: Averager | None
    schedule: TrainingSchedule | None
    trainer: TrainingMeter | None
    blocks: list[tuple[int, int]]

    @property
    def run_view(self) -> RunView | None: ...

    def swarm_tokens(self) -> int: ...


class ProgressReporter:
    """Creates the events for each second. Each change is reported once.

    `chosen_span`: the value of --fragments, which keeps a peer from moving to missing layers."""

    def __init__(self, chosen_span: tuple[int, int] | None = None) -> None:
        self._chosen_span = chosen_span
        self.was_idle = False
        """Whether the `no_work_warning` is shown"""
        self._activity: Activity | None = None
        self._names: set[str] = set()
        """Contributors that were already reported"""
        self._missing: list[int] = []
        """Fragments that had no holder at the last check"""
        self._stuck = ""
        """The names of the other peers whose passes stand still"""
        self._data_parallel: DataParallelTraffic | None = None
        self._traffic = DailyTraffic()
        self._loss: float | None = None
        """The one that was reported last"""

    def events(self, peer: ReportedPeer, own: Status, others: Mapping[str, Status]) -> Iterator[Event]:
        """Yield the events that describe the peer's state now. `own` and `others`: the statuses of the peer and of the
        other live peers."""
        run = peer.run
        trainer = peer.trainer
        averager = peer.averager
        view = peer.run_view
        statuses = {peer.network.peer_id: own, **others}
        if self._data_parallel is None and own.serving == [0, run.fragments] and view is not None:
            self._data_parallel = DataParallelTraffic(
                sum(state.weights.numel() for state in view.states()),
                run.train.step_tokens,
            )
        missing = missing_fragments(run.fragments, view.held(), others) if view is not None else []
        if progress := progress_event(peer, others.values(), self._data_parallel, last_loss=self._loss):
            self._loss = progress.loss
            progress = dataclasses.replace(progress, stages=stage_texts(own, others.values(), peer.blocks))
            amended = run if view is None else view.changes().applied_to(run)
            daily_bytes = self._traffic.measured(progress.bytes_sent, is_alone=not others, now=time.monotonic())
            if daily_bytes is None and averager is not None and own.held():
                speed = own.tokens_per_s * run.fragments / len(own.held())
                daily_bytes = daily_round_bytes(amended, averager.round_bytes(), tokens_per_s=speed)
            progress = dataclasses.replace(progress, daily_bytes=daily_bytes or 0)
            is_waiting = averager is not None and _has_paused(averager)
            is_stuck = bool(missing) or is_waiting
            believed = believed_statuses(run, view.states() if view else [], others)
            yield with_outlook(progress, [own, *believed], amended, is_stuck=is_stuck)
        names = new_names(statuses.items(), self._names)
        if names:
            self._names |= set(names)
            yield Contributors(names)
        if own.leaving:
            return  # a peer that leaves does not warn: the others may have left before it
        if missing and trainer is not None and not trainer.tokens:
            trainer.restart_clock()
        if (stuck := format_names(status.name for status in others.values() if status.is_stuck)) != self._stuck:
            self._stuck = stuck
            text = f"the training of {stuck} hangs, so that peer has given up its layers" if stuck else "no peer hangs"
            yield Warning(text, STUCK_TOPIC, is_over=not stuck)
        loading = loading_activity(statuses.values(), missing, peer.blocks)
        if averager is not None and averager.is_serving and missing != self._missing and not loading:
            self._missing = missing
            yield missing_fragments_warning(missing, peer.blocks, self._chosen_span)
        if trainer is not None or averager is None or (averager.is_serving and not averager.held()):
            span = own.serving or own.target
            idle = no_work_warning(span, others.values(), run.fragments) if span and not missing else None
            if (idle is not None) != self.was_idle:
                self.was_idle = idle is not None
                yield idle or Warning("this peer receives work now", NO_WORK_TOPIC, is_over=True)
            waiting = waiting_activity(averager, own, others, peer.blocks) if averager is not None else None
            activity = waiting or self._activity_of(peer, own, is_idle=idle is not None)
            if activity != self._activity:
                self._activity = activity
                yield activity

    def _activity_of(self, peer: ReportedPeer, own: Status, *, is_idle: bool) -> Activity:
        if (trainer := peer.trainer) is None:
            awaited = "the result, while other peers train" if peer.averager else "peers that join through this one"
            return Activity("waiting", f"for {awaited}")
        if peer.averager is not None and (explanation := peer.averager.gate.explanation()):
            return Activity("waiting", explanation)
        if trainer.scoring is not None:
            return trainer.scoring
        backlog = peer.averager.synchronizer.backlog.text if peer.averager is not None else ""
        if backlog:
            return Activity("training", f"and fetching {backlog}")
        if is_idle:
            return Activity("waiting", "for a peer that holds only earlier layers: only such peers send work here")
        if own.serving and own.serving[0] > 0 and not trainer.tokens and not own.speed:
            return Activity("waiting", "for its first microbatch from a peer with earlier layers")
        if trainer.tokens and not trainer.tokens_per_s and not trainer.is_computing:
            return Activity("waiting", "for text or for other peers: this peer has not trained recently")
        return Activity("training")


def _has_paused(averager: Averager) -> bool:
    """Return whether training stands still, so that the recent speeds say nothing about the time left."""
    return averager.gate.is_held_for(Reason.DIVERGED, Reason.STALLED_STAGE, *STALLS) or averager.context.lacks_text(())


def believed_statuses(run: RunConfig, states: Sequence[GlobalState], others: Mapping[str, Status]) -> list[Status]:
    """The statuses whose pending tokens and speed count for the time left. In an open run, these are the contributors
    to this peer's `states`, and the peers of other stages, whose commits it does not see."""
    held = {state.fragment for state in states}
    return [
        status
        for peer_id, status in others.items()
        if run.trusts(peer_id)
        or any(peer_id in state.credit for state in states)
        or (len(held) < run.fragments and held.isdisjoint(status.held()))
    ]


def with_outlook(progress: Progress, statuses: Sequence[Status], run: RunConfig, *, is_stuck: bool) -> Progress:
    """Add the remaining time. `statuses` begins with this peer's. If training `is_stuck`, the speeds are stale."""
    total = run.train.total_tokens
    pace = method_of(run).pace
    expected = []
    for index, tip in statuses[0].held().items():  # the tips of other peers are only claims
        pending = [tokens for status in statuses for tokens in status.pending[index : index + 1]]
        coming = round(pace.pending_progress(pending))
        expected.append(min(total, tip.tokens + coming))
    trained = max(progress.swarm_tokens, min(expected, default=0))
    speed = 0.0 if is_stuck else sum(status.tokens_per_s for status in statuses)
    speeds = [status.tokens_per_s for status in statuses if status.tip(0) is not None]
    round_s = run.averaging.tokens_per_round / (max(speeds, default=0) or 1.0)
    progress_per_s = speed * pace.efficiency([one * round_s for one in speeds])
    return dataclasses.replace(
        progress,
        tokens_per_s=0.0 if is_stuck else progress.tokens_per_s,
        trained_tokens=trained,
        total_tokens=total,
        phase=describe_phase(run, trained),
        seconds_left=round(max(0, total - trained) / progress_per_s, 1) if speed else None,
        memory_bytes=psutil.Process().memory_info().rss,
    )


def describe_phase(run: RunConfig, tokens: int) -> str:
    if len(run.phases) < 2:
        return ""
    number = run.phase_at(tokens)
    phase = run.all_phases()[number]
    has_tasks = any(run.named_sources()[name].format in TASK_FORMATS for name in phase.mixture)
    return f"phase {number + 1} of {len(run.phases)}: {'tasks' if has_tasks else phase.objective}"


class DataParallelTraffic:
    """What a peer would have sent by now if all peers averaged their gradients at each inner step: in bf16 by ring
    all-reduce, which sends the fewest bytes. Only a peer with the whole model has this figure: the microbatches of one
    with a part travel between peers, however gradients are averaged.

    `num_values`: trained parameters; `tokens_per_step`: of one peer's inner step."""

    def __init__(self, num_values: int, tokens_per_step: int) -> None:
        self._step_bytes = 2 * GRADIENT_VALUE_BYTES * num_values
        self._tokens_per_step = tokens_per_step
        self._tokens = 0
        self._bytes = 0.0

    def bytes_by(self, tokens: int, peers: int) -> int:
        """The bytes that data parallelism would have sent so far. `tokens`: trained by this peer so far; `peers`: how
        many there are now."""
        steps = (tokens - self._tokens) / self._tokens_per_step
        self._tokens = tokens
        self._bytes += steps * self._step_bytes * (peers - 1) / peers
        return round(self._bytes)


def progress_event(
    peer: ReportedPeer,
    others: Collection[Status],
    data_parallel: DataParallelTraffic | None,
    *,
    last_loss: float | None = None,
) -> Progress | None:
    """Build the peer's `Progress` event. None until a loss is known. A peer that reads no data reports the mean loss of
    the others, or its `last_loss` while they have none, since the other figures still change."""
    trainer = peer.trainer
    schedule = peer.schedule
    view = peer.run_view
    endpoint = peer.network.endpoint
    loss = trainer.loss if trainer else None
    if loss is None:
        known = [status.loss for status in others if status.loss is not None]
        loss = sum(known) / len(known) if known else last_loss
    if loss is None:
        return None
    learning_rate = None
    if trainer and schedule and peer.run.loop is None:
        learning_rate = schedule.learning_rate()
    return Progress(
        tokens=trainer.tokens if trainer else 0,
        swarm_tokens=peer.swarm_tokens(),
        loss=round(loss, 4),
        tokens_per_s=round((trainer.tokens_per_s if trainer else 0.0) + sum(s.tokens_per_s for s in others), 1),
        peers=len(others) + 1,
        versions=[s.version for s in view.states()] if view else [],
        fragments=view.held() if view else [],
        names=sorted(status.name for status in others)[:MAX_PROGRESS_NAMES],
        bytes_sent=endpoint.bytes_sent,
        bytes_received=endpoint.bytes_received,
        download_bytes_sent=sum(endpoint.answered_bytes[method] for method in DOWNLOAD_METHODS),
        data_parallel_bytes=data_parallel.bytes_by(trainer.tokens, len(others) + 1) if data_parallel and trainer else 0,
        learning_rate=learning_rate,
        **(trainer.more_progress() if trainer else {}),
    )


def stage_texts(own: Status, others: Iterable[Status], blocks: Blocks) -> list[str]:
    """Who holds what, with this peer first. Empty if this peer does not know the model's layers."""
    holders = sorted((status.name, list(status.held())) for status in others if not status.is_dormant)
    return describe_stages(held_stages([("you", own.held()), *holders], len(blocks)), blocks)


def new_names(statuses: Iterable[tuple[str, Status]], known: Collection[str]) -> list[str]:
    """Names, not yet `known`, of peers that have trained. Only names that users chose count, not generated ones. The
    total is limited to MAX_NAMES, since an untrusted peer could send new names indefinitely."""
    found = {
        status.name
        for peer_id, status in statuses
        if status.role == "trainer" and status.tokens > 0 and status.name and status.name != friendly_name(peer_id)
    }
    return sorted(found - set(known))[: max(0, MAX_NAMES - len(known))]


def missing_fragments(num_fragments: int, held: Collection[int], others: Mapping[str, Status]) -> list[int]:
    """Fragments that neither this peer nor any other one that is alive holds."""
    found = set(range(num_fragments)) - set(held)
    return sorted(found - {fragment for status in others.values() for fragment in status.held()})


def no_work_warning(span: Sequence[int], others: Iterable[Status], num_fragments: int) -> Warning | None:
    """A warning for a peer with the fragments [first, end) of `span`, if all peers that read data hold the whole model.
    Such peers train locally and send no microbatches."""
    ends = {stage[1] for status in others if (stage := status.target or status.serving) and stage[0] == 0}
    if span[0] == 0 or ends != {num_fragments}:
        return None
    return Warning(
        "this peer has no work: it holds later layers only, and the peers with text hold the whole model and train by "
        "themselves. To help, hold the first layers too: leave out --fragments or allow more memory, and bring text "
        "with --data unless the run shares it",
        NO_WORK_TOPIC,
    )


def missing_fragments_warning(
    missing: list[int], blocks: Blocks, chosen_span: tuple[int, int] | None = None
) -> Warning:
    if not missing:
        return Warning("every layer has a holder", "fragments", is_over=True)
    layers = format_stage(missing, blocks)
    flag = f"--fragments {missing[0]}:{missing[-1] + 1}"
    text = f"no peer holds {layers}: training waits for a peer that does ({flag})"
    if chosen_span is not None:
        first, end = chosen_span
        while first - 1 in missing:
            first -= 1
        while end in missing:
            end += 1
        wider = "" if (first, end) == chosen_span else f"this peer with --fragments {first}:{end}, or "
        text += f". The run has {len(blocks)} fragments. If nobody else is coming, restart {wider}"
        text += "all peers with --fragments auto"
    return Warning(text, "fragments")


def waiting_activity(averager: Averager, own: Status, others: Mapping[str, Status], blocks: Blocks) -> Activity | None:
    """The activity of a peer that may not train, or whose swarm lacks layers. It names the people who are the cause."""
    holders = averager.last_holders
    if holders.awaited:
        return Activity("waiting", f"for {holders.describe()}")
    if not averager.gate.may_serve():
        return Activity("waiting", averager.gate.explanation())
    working = {peer_id: status for peer_id, status in others.items() if not (status.is_stuck or status.is_returning)}
    missing = missing_fragments(averager.context.run.fragments, averager.held(), working)
    if not missing:
        return opening_activity([own, *working.values()])
    if activity := loading_activity([own, *working.values()], missing, blocks):
        return activity
    awaited = f"for a peer with {format_stage(missing, blocks)}"
    last = {holders.known[index] for index in missing if index in holders.known} - {UNKNOWN_HOLDER}
    stuck = {status.name for status in others.values() if status.is_stuck and status.held().keys() & set(missing)}
    if stuck:
        return Activity("waiting", f"{awaited}, since the training of {format_names(stuck)} hangs")
    if last:
        awaited += f", such as {format_names(one.name for one in last)}"
    return Activity("waiting", awaited + _returning_holders(averager, others, missing))


def _returning_holders(averager: Averager, others: Mapping[str, Status], missing: Sequence[int]) -> str:
    """Says whom the peers wait for that are online with the missing fragments; empty if there is nobody."""
    returning = [status for status in others.values() if status.is_returning]
    holders = {status.name for status in returning if status.held().keys() & set(missing)}
    online = {averager.context.keypair.peer_id, *others}
    absent = {name for status in returning for peer_id, name in status.company.items() if peer_id not in online}
    return f"; {format_names(holders)} cannot train without {format_names(absent)}" if holders and absent else ""


def loading_activity(
    statuses: Iterable[Status], missing: Sequence[int], blocks: Sequence[tuple[int, int]]
) -> Activity | None:
    """The activity while peers that have already joined load all fragments that have no holder."""
    movers = [status for status in statuses if not (status.cannot_load or status.leaving)]
    loaders = {index: status for status in movers if status.target for index in range(*status.target)}
    if not missing or not blocks or not loaders.keys() >= set(missing):
        return None
    names = ", ".join(sorted({loaders[index].name for index in missing}))
    dropping = {dropped for index in missing for dropped in loaders[index].dropping}
    first = f"hand over {format_stage(dropping, blocks)}, and then to " if dropping else ""
    return Activity("waiting", f"for {names} to {first}load {format_stage(missing, blocks)}")


def opening_activity(statuses: Collection[Status]) -> Activity | None:
    """The activity while the successor of the only first stage has its layers, but no text yet."""
    if any(status.serving and status.serving[0] == 0 for status in statuses):
        return None
    movers = [status for status in statuses if status.target and status.target[0] == 0 and status.tip(0)]
    names = format_names(one.name for one in movers if not (one.stands_by or one.leaving or one.is_returning))
    return Activity("waiting", f"for {names} to open the text") if names else None


def outdated_model_warning(averager: Averager) -> Warning | None:
    """The warning for a peer that leaves without having followed the newest rounds."""
    own = min((state.tokens for state in averager.states()), default=0)
    swarm = averager.standby.tokens
    if own >= swarm or (averager.standby.duty == "surplus" and averager.is_complete()):  # it fetches the result
        return None
    return Warning(
        f"this peer had no seat, so its model is the one after {own:,} of the swarm's {swarm:,} tokens. For the newest"
        " one, give swarm export the address of a peer that has trained: --initial-peers"
    )

"""Decides whether the peers that stay could go on without this one, and tells the user of a peer that stops."""

from collections.abc import Collection, Iterable

from swarm.averaging.spares.last_holders import is_outdated
from swarm.events import Activity, Check, Event, Warning
from swarm.network.wire.records import Status
from swarm.peer.reports.stage_map import Blocks, format_stage

SAFE = "it is safe to switch off"


def others_keep(statuses: Iterable[Status], fragments: Iterable[int]) -> bool:
    """Whether each of these fragments has another live holder, or a spare copy."""
    others = [status for status in statuses if not status.is_dormant]
    return all(any(status.tip(index) or status.spare(index) for status in others) for index in fragments)


def stranded_fragments(own: Status, statuses: Collection[Status]) -> list[int]:
    """The fragments that no peer that stays could take over, for want of a recent state, the base or the text."""
    staying = _staying(statuses)
    found = set(bases_only_here(own, statuses))
    for index, ours in own.held().items() if staying else ():
        copies = [copy.tokens for status in staying if (copy := status.tip(index) or status.spare(index))]
        if is_outdated(max(copies, default=0), ours.tokens):
            found.add(index)
    if staying and own.tip(0) and _has_text(own) and not any(one.tip(0) or _has_text(one) for one in staying):
        found.add(0)
    return sorted(found)


def _has_text(status: Status) -> bool:
    """Whether it has any of the shared text. A part is enough to go on."""
    return status.text is not None and status.text.chunks > 0


def bases_only_here(own: Status, statuses: Collection[Status]) -> list[int]:
    """The fragments of the frozen base that the peers that stay need, and can get only from this one."""
    staying = _staying(statuses)
    if own.bases is None or all(status.bases is not None and status.bases.has_folder for status in staying):
        return []
    here = sorted({*own.held(), *own.bases.stored})
    return [index for index in here if not any(status.has_base(index) for status in staying)]


def _staying(statuses: Collection[Status]) -> list[Status]:
    """Nobody, unless one of them trains."""
    staying = [status for status in statuses if status.role == "trainer" and not status.leaving]
    return [] if all(status.collects for status in staying) else staying


def saved_events(stranded: Collection[int], blocks: Blocks, *, has_handed_over: bool) -> list[Event]:
    """What a stopping peer says once its work is on disk."""
    if not stranded:
        saved = Check("saved", f"this peer's work is on disk, so {SAFE}", 0.0)
        return [saved, Activity("leaving", f"after its last round; {SAFE}")]
    lack = f"no other peer has all that it needs to take over {format_stage(stranded, blocks)}"
    if has_handed_over:
        return [Warning(f"{lack}, so the others cannot train until this peer returns")]
    saved = Check("saved", f"this peer's work is on disk, but {lack} yet", 0.0)
    return [saved, Activity("leaving", "after its hand-over; if you switch off now, the others wait for this peer")]

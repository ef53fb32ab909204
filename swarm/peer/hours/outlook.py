"""Says who has the newest model, and who trains next."""

import time
from collections.abc import Mapping

from swarm.averaging.company import needed_peers
from swarm.averaging.takeover import next_to_train
from swarm.config.hours import format_clock_time
from swarm.events import HANDOVER, Bus, Check
from swarm.network.wire.records import Status
from swarm.units import format_names, printable


def describe_handover(me: str, statuses: Mapping[str, Status], now: float) -> str:
    """Describe the peers that are online, including `me`, as in `you have the newest model; ada trains next`."""
    names = {peer_id: "you" if peer_id == me else printable(status.name) for peer_id, status in statuses.items()}
    if complete := [names[peer_id] for peer_id, status in statuses.items() if status.rest and status.rest.is_complete]:
        return f"the run has ended, and its model is with {format_names(complete)}"
    sentences = [_describe_newest(me, statuses, names)]
    if (peer_id := next_to_train(statuses)) is not None:
        rest = statuses[peer_id].rest
        assert rest is not None and rest.starts_at is not None
        verb = "train" if peer_id == me else "trains"
        when = f", at {format_clock_time(rest.starts_at, now)}" if rest.starts_at else ""
        sentences.append(f"{names[peer_id]} {verb} next{when}")
    return "; ".join(sentences)


def _describe_newest(me: str, statuses: Mapping[str, Status], names: Mapping[str, str]) -> str:
    training = [peer_id for peer_id, status in statuses.items() if status.held() and not status.is_returning]
    last = training or [peer_id for peer_id, status in statuses.items() if status.rest and not status.company]
    needed = needed_peers(statuses[me].company, statuses, me=me, is_removed=lambda peer_id: False)
    absent = [name for peer_id, name in needed.items() if peer_id not in statuses]
    if not last and absent:
        return f"the newest model may be with {format_names(absent)} (offline)"
    if not last:
        return f"the newest model may be with {format_names(names[peer_id] for peer_id in needed) or 'you'}"
    verb = "has" if len(last) == 1 and last != [me] else "have"
    return f"{format_names(names[peer_id] for peer_id in last)} {verb} the newest model"


class HandoverLine:
    """Shows that description whenever it changes, in a run in which somebody has hours."""

    def __init__(self, bus: Bus) -> None:
        self._bus = bus
        self._shown = ""

    def update(self, me: str, statuses: Mapping[str, Status]) -> None:
        if not self._shown and not any(status.hours for status in statuses.values()):
            return
        text = describe_handover(me, statuses, time.time())
        if text != self._shown:
            self._shown = text
            self._bus.emit(Check(HANDOVER, text, 0.0))

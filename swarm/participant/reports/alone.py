"""Warns a peer that resumes without the peers that it has trained with."""

from collections.abc import Callable, Iterable

from swarm.averaging.averager import Averager
from swarm.averaging.state.control import Amendment
from swarm.events import Event, Warning
from swarm.network.wire.records import Status

ALONE_TOPIC = "alone"
ALONE = (
    "this peer trains alone: none of its earlier colleagues is online. If one of them also trains without it, the "
    "shorter of the two histories is discarded when they meet, which may be this one. To train at different times, "
    "use a rendezvous peer with a mailbox (docs/networking.md)"
)


class AloneWarning:
    def __init__(self, emit: Callable[[Event], None]) -> None:
        self._emit = emit
        self._is_shown = False

    def begin(self, averager: Averager, others: Iterable[Status]) -> None:
        """Call it before the first training step. `others`: the statuses of the other live peers."""
        context = averager.context
        colleagues = {*context.colleagues, *(peer_id for state in averager.states() for peer_id in state.credit)}
        me = context.keypair.peer_id
        if colleagues - {me} and not _has_trainer(others) and not _waits_for_text(context.amendments.newest, me):
            self._is_shown = True
            self._emit(Warning(ALONE, ALONE_TOPIC))

    def update(self, others: Iterable[Status]) -> None:
        if self._is_shown and _has_trainer(others):
            self._is_shown = False
            self._emit(Warning("another peer of the run is online", ALONE_TOPIC, is_over=True))


def _waits_for_text(amendment: Amendment | None, me: str) -> bool:
    """Whether the run needs another member's own text, without which this peer takes no step."""
    texts = [text for text in amendment.texts if text.share] if amendment is not None else []
    return len(texts) > 1 and any(text.holder != me and not text.is_shared for text in texts)


def _has_trainer(statuses: Iterable[Status]) -> bool:
    return any(status.role == "trainer" for status in statuses)

"""The state of each text, which decides the pace, the timeouts, the placement of stages and what the screens say.

A state is not stored. Every peer derives it from the owner's list, the live peers and the announced pauses, so any
state can follow any other.
"""

import enum
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from swarm.averaging.state.control import RunText
from swarm.network.wire.records import Pause, Status
from swarm.private_data.listing import TextPeer, personal_text, text_of

RETURN_S = 120.0
"""A pause lasts this much longer than announced, because the peer has to load its model again"""


class TextState(enum.Enum):
    READ = "read"
    PAUSED = "paused"
    """The run waits without a timeout"""
    UNREADABLE = "unreadable"
    """Its peer serves a stage without fragment 0. The run goes on, since waiting would not change that"""
    DROPPED = "dropped"
    """The owner has chosen to go on without it"""
    GONE = "gone"
    """The run waits until the timeout"""


@dataclass(frozen=True)
class TextView:
    """A listed text as one peer sees it now."""

    text: RunText
    state: TextState
    readers: Sequence[str] = ()
    """The live peers that may read it, including those that are in their last round"""
    until: float = math.inf
    """The end of its pause in seconds since 1970; infinite if it is unknown"""
    is_online: bool = False
    """Whether a peer of its person is online, even one that does not read it"""

    @property
    def is_absent(self) -> bool:
        return self.state in (TextState.PAUSED, TextState.GONE)


def view_texts(
    texts: Sequence[RunText], statuses: Mapping[str, Status], pauses: Mapping[str, Pause], now: float
) -> list[TextView]:
    """The state of each listed text. `statuses` includes this peer's. `now` is in seconds since 1970."""
    peers: dict[str, dict[TextPeer, Status]] = {text.key: {} for text in texts}
    for peer_id, status in statuses.items():
        peer = TextPeer.of(peer_id, status)
        if (text := text_of(texts, peer)) is not None:
            peers[text.key][peer] = status
    returns: dict[str, float] = {}
    for peer_id, pause in pauses.items():
        if is_in_force(pause, now) and (text := text_of(texts, TextPeer(peer_id, pause.name, pause.text))) is not None:
            returns[text.key] = min(returns.get(text.key, math.inf), pause.until or math.inf)
    views = []
    for text in texts:
        staying = {peer: status for peer, status in peers[text.key].items() if not status.leaving}
        readers = _readers(text, peers[text.key], statuses)
        if not text.limit:
            state = TextState.DROPPED
        elif text.is_shared or not all(statuses[peer_id].leaving for peer_id in readers):
            state = TextState.READ
        elif text.key in returns:
            state = TextState.PAUSED
        elif any(status.presence is not None and status.presence.is_unreadable for status in staying.values()):
            state = TextState.UNREADABLE
        else:
            state = TextState.GONE
        is_online = any(personal_text(texts, peer) is text for peer in staying)
        views.append(TextView(text, state, readers, returns.get(text.key, math.inf), is_online))
    return views


def is_in_force(pause: Pause, now: float) -> bool:
    return pause.until is None or now < pause.until + RETURN_S


def paced_texts(views: Sequence[TextView], statuses: Mapping[str, Status]) -> list[RunText]:
    """The texts whose readers keep pace with each other. Only the owner's peer can change the list, so these shares
    anticipate its next amendment."""
    counted = max(1, sum(view.text.counted_tokens for view in views))
    texts = []
    for view in views:
        text = view.text
        # seats change only with rounds, so waiting for a peer that has none would never end
        is_unseated = bool(view.readers) and all(statuses[peer_id].stands_by for peer_id in view.readers)
        if is_unseated or view.state is TextState.UNREADABLE:
            continue
        if text.is_suspended and view.state is TextState.READ:
            text = text.model_copy(update={"share": min(text.tokens, text.limit) / counted})
        texts.append(text)
    return texts


def _readers(text: RunText, peers: Mapping[TextPeer, Status], statuses: Mapping[str, Status]) -> list[str]:
    """A person's peer with other rows stands in while no peer has the listed ones."""
    if text.is_shared:
        return [peer_id for peer_id, status in statuses.items() if status.pace is not None]
    readers = [peer.peer_id for peer in peers if peer.has_rows_of(text)]
    if all(statuses[peer_id].leaving for peer_id in readers):
        return [peer.peer_id for peer in peers if peer.key]
    return readers

"""Decides whose text a peer has, and how the owner's list follows what peers declare.

The run lists one text per person, and a person is the name that the invitation gave to a peer. Peers with the same rows
read one text, whoever they belong to. Rows that a person has not brought before become the new version of their text.
No version depends on who is online, so two computers with different files do not replace each other in turn.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from swarm.averaging.state.control import MAX_EARLIER_VERSIONS, MAX_TEXTS, RunText
from swarm.network.wire.keys import friendly_name
from swarm.network.wire.records import DeclaredText, Status, TextPace
from swarm.private_data.plan import SMALL_EDIT_SHARE


class TextPeer(NamedTuple):
    peer_id: str
    name: str
    key: str = ""
    """The key of the text that it has declared, or an empty string if there is none"""

    @classmethod
    def of(cls, peer_id: str, status: Status) -> TextPeer:
        own = status.pace.own if status.pace is not None else None
        return cls(peer_id, status.name, own.key if own is not None and not own.is_shared else "")

    def has_rows_of(self, text: RunText) -> bool:
        return self.key == text.key or self.key in text.earlier[: text.num_similar]


def personal_text(texts: Sequence[RunText], peer: TextPeer) -> RunText | None:
    """The text of the person who runs this peer."""
    found = [text for text in texts if text.holder == peer.peer_id and not text.is_shared]
    if not found and peer.name != friendly_name(peer.peer_id):  # two people can get the same generated name
        found = [text for text in texts if text.name.casefold() == peer.name.casefold() and not text.is_shared]
    return found[0] if found else None


def text_of(texts: Sequence[RunText], peer: TextPeer) -> RunText | None:
    """The text of which this peer has a copy, or else that of its person."""
    copies = [text for text in texts if peer.has_rows_of(text)]
    return max(copies, key=lambda text: text.key == peer.key, default=None) or personal_text(texts, peer)


def list_texts(
    listed: Sequence[RunText], statuses: Mapping[str, Status], *, limit: int, is_removed: Callable[[str], bool]
) -> list[RunText]:
    """The list after the declarations of the live peers. `limit` applies to the text of a new person."""
    paces = {
        TextPeer.of(peer_id, status): status.pace
        for peer_id, status in statuses.items()
        if status.pace is not None and not is_removed(peer_id)
    }
    texts = list(listed)
    for peer, pace in paces.items():
        text = text_of(texts, peer) if peer.key else None
        # a holder that has no text now, or a copy of another one, has withdrawn its own
        texts = [one for one in texts if one is text or one.holder != peer.peer_id]
        if text is not None:
            texts[texts.index(text)] = _updated(text, peer, paces, is_removed)
        elif pace.own is not None and peer.key:
            texts.append(_entry(pace.own, peer, limit=limit))
    return [text for text in texts if not is_removed(text.holder)][:MAX_TEXTS]


def _updated(
    text: RunText, peer: TextPeer, paces: Mapping[TextPeer, TextPace], is_removed: Callable[[str], bool]
) -> RunText:
    is_holder = peer.peer_id == text.holder
    if (is_holder and peer.key == text.key) or (is_removed(text.holder) and peer.has_rows_of(text)):
        return text.model_copy(update={"holder": peer.peer_id, "name": peer.name})
    own = paces[peer].own
    if own is not None and text.lacks_fingerprint:  # the holder's first fingerprint is no edit
        return text.model_copy(update=own.model_dump()) if is_holder else text
    new_tokens = paces[peer].new_tokens.get(text.key)  # None until the peer has seen the listed version
    if own is None or new_tokens is None or peer.key == text.key:
        return text
    # a version that is forgotten while a live peer has it would be listed again at once
    has_room = all(other.key not in text.earlier[MAX_EARLIER_VERSIONS - 1 :] for other in paces)
    if not is_holder and (peer.key in text.earlier or not has_room):
        return text
    earlier = [text.key, *text.earlier][:MAX_EARLIER_VERSIONS]
    is_similar = own.tokens - new_tokens > (1 - SMALL_EDIT_SHARE) * max(own.tokens, text.tokens)
    history = {
        "earlier": earlier,
        "num_similar": min(len(earlier), text.num_similar + 1) if is_similar else 0,
        "new_tokens": new_tokens,
    }
    return _entry(own, peer, limit=text.limit).model_copy(update=history)


def _entry(declared: DeclaredText, peer: TextPeer, *, limit: int) -> RunText:
    return RunText(**declared.model_dump(), holder=peer.peer_id, name=peer.name, limit=limit)

"""Tells the user the state of the members' texts: for whom the run waits, and what it goes on without."""

import contextlib
import math
import shlex
import time
from collections.abc import Mapping, Sequence

from swarm.averaging.state.control import MAX_TEXTS, Amendment, RunText
from swarm.config.hours import format_clock_time
from swarm.errors import SwarmError
from swarm.events import Bus, Check, Warning
from swarm.home.run_store import RunStore
from swarm.network.wire.records import Status
from swarm.private_data.listing import TextPeer, personal_text
from swarm.private_data.states import TextState, TextView
from swarm.private_data.text_limits import ID_CHARS, take_back_command
from swarm.units import format_count, printable

WARN_S = 5.0
"""Shorter problems are not reported"""


class LastingWarning:
    """Emits a warning once its problem has lasted for `WARN_S`, and withdraws it when the problem is over."""

    def __init__(self, topic: str, bus: Bus) -> None:
        self._topic = topic
        self._bus = bus
        self.problem = ""
        self._shown = ""
        self._since = 0.0

    def update(self, problem: str, now: float, *, solved: str) -> None:
        if problem != self.problem:
            self.problem = problem
            self._since = now
        if problem != self._shown and (not problem or now - self._since >= WARN_S):
            self._shown = problem
            self._bus.emit(Warning(problem or solved, self._topic, is_over=not problem))


def describe_state(view: TextView) -> str:
    if view.state is TextState.PAUSED and view.until < math.inf:
        return f"paused until {format_clock_time(view.until, time.time())}"
    return view.state.value


def describe_people(views: Sequence[TextView]) -> str:
    """List the people of these texts, as in "ada (paused until 22:00), bo"."""
    return ", ".join(
        printable(view.text.label) + (f" ({describe_state(view)})" if view.state is TextState.PAUSED else "")
        for view in views
    )


def describe_wait(awaited: Sequence[TextView], views: Sequence[TextView], *, is_owner: bool) -> str:
    message = f"the run waits for {describe_people(awaited)}"
    has_others = any(view.text.counted_tokens and view is not awaited[0] for view in views)
    if has_others:
        message += ", whose text the model would forget if the others went on"
    if all(view.state is TextState.READ or (view.state is TextState.GONE and view.is_online) for view in awaited):
        message += ". That peer is online, but does not train on it"
    if not is_owner:
        return message
    message += ". To keep the present model: swarm run stop"
    if has_others and not awaited[0].text.is_shared:
        message += f". To go on anyway: swarm run without {_argument_for(awaited[0].text, views)}"
    return message


def describe_left_out(views: Sequence[TextView], *, is_owner: bool) -> str:
    """The texts that the run goes on without. A dropped one matters only to the owner, while a peer could read it."""
    parts = [
        f"{printable(view.text.label)} is online, but the run goes on without that text. To take it back: "
        f"{take_back_command(view.text)}"
        for view in views
        if is_owner and view.state is TextState.DROPPED and view.is_online
    ]
    if unreadable := [view for view in views if view.state is TextState.UNREADABLE]:
        parts.append(
            f"the run goes on without the text of {describe_people(unreadable)}, and the model can forget it: only "
            "peers that hold layer 1 read text. To train on it again, add a peer for the later layers"
        )
    if absent := [view for view in views if view.is_absent and view.text.is_suspended]:
        parts.append(f"the run goes on until {describe_people(absent)} returns, and the model can forget that text")
    return "; ".join(parts)


def describe_own(own: TextView | None, me: TextPeer, num_texts: int) -> str:
    """Why this peer's text does not count fully; empty if it does."""
    if own is None and num_texts >= MAX_TEXTS:
        return f"the run does not count your text: it has {MAX_TEXTS} texts already"
    if own is None:
        return "the run does not count your text: the owner's peer must be online once for that"
    text = own.text
    if own.state is TextState.DROPPED:
        return f"the owner has chosen to go on without your text, and can take it back with: {take_back_command(text)}"
    if not me.has_rows_of(text) and me.key in text.earlier and text.holder != me.peer_id:
        return (
            f"another peer named {printable(text.name)} has replaced this text, so it is read only while that peer is "
            "away. Copy the newer files here, or start with another --name to train on both texts"
        )
    if not me.has_rows_of(text):
        return "the run has not grown for your changed rows: the owner's peer must be online once for that"
    if text.limit < text.tokens:
        return f"your text counts with {text.limit:,} of its {text.tokens:,} tokens; the owner can raise that"
    return ""


def describe_cuts(statuses: Mapping[str, Status]) -> str:
    """Tell the owner whose examples are cut (long_rows.py), since only the owner can start a run with longer rows."""
    cuts = {printable(one.name): one.pace.cut_tokens for one in statuses.values() if one.pace and one.pace.cut_tokens}
    if not cuts:
        return ""
    return (
        f"the longest examples of {', '.join(sorted(cuts))} are cut or left out, since that machine cannot hold the "
        f"whole model with longer rows. To learn them whole, start a new run with --sequence-length "
        f"{max(cuts.values())}"
    )


def list_checks(before: Sequence[RunText], texts: Sequence[RunText], me: TextPeer, total_tokens: int) -> list[Check]:
    """What to say when the owner's list has changed."""
    lines = []
    known = {text.key for text in before}
    for text in texts:
        name = printable(text.name)
        if text.key not in known and known.intersection(text.earlier):
            lines.append(f"the text of {name} has changed: {text.new_tokens:,} of its {text.tokens:,} tokens are new")
        if text.holder == me.peer_id or not me.has_rows_of(text):
            continue
        if text.key not in known and personal_text(texts, me) is not text:
            lines.append(f"yours has the rows of {name}'s, so it counts as a copy")
    if len(texts) > 1:
        sizes = ", ".join(f"{printable(text.label)} {format_count(text.counted_tokens)}" for text in texts)
        lines.append(f"{sizes} tokens; the run has {format_count(total_tokens)}")
    return [Check("texts", line, 0.0) for line in lines]


def takeover_note(store: RunStore, name: str | None) -> str:
    """A note for an invitation under the name of a person whose text the run in `store` lists; otherwise empty."""
    with contextlib.suppress(SwarmError):
        amendment = store.amendment.read(Amendment.model_validate_json)
        texts = amendment.texts if amendment is not None else []
        if name and any(text.fingerprint and text.name.casefold() == name.casefold() for text in texts):
            return (
                f"{name} already has a text in this run. The peer that joins with this invitation takes it over, and "
                "its files replace the earlier ones. For another person, or an additional text, use another name."
            )
    return ""


def _argument_for(text: RunText, views: Sequence[TextView]) -> str:
    """The name, unless `swarm run` could not take it."""
    is_unique = sum(view.text.name == text.name for view in views) == 1
    is_plain = printable(text.name) == text.name and not text.name.startswith("-")
    return shlex.quote(text.name) if is_unique and is_plain else text.holder[-ID_CHARS:]

"""Says that friends with unshared texts cannot take turns, since a run trains only while all its texts are read."""

import contextlib
from collections.abc import Mapping
from pathlib import Path

from swarm.config import PeerConfig, RunConfig, load_run
from swarm.config.hours import parse_hours
from swarm.config.texts import balances_texts
from swarm.errors import SwarmError
from swarm.events import Bus, Warning
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.host.presets import run_file
from swarm.peer.options.meant_run import meant_run
from swarm.units import format_names
lazy from swarm.checkpoint.amendment_file import load_amendment
lazy from swarm.network.wire.records import Status

HOURS_TOPIC = "hours"
ADVICE = "Choose hours that overlap, or start a run in which all train on a text from --share-text"
MUST_OVERLAP = (
    "with unshared texts, friends cannot take turns: the run trains only while everybody who has a text of their own "
    f"is within their --hours. {ADVICE}"
)


def hours_note(config: PeerConfig) -> str:
    """Return a sentence for a user who sets these options, or an empty string if their hours may be any."""
    with contextlib.suppress(SwarmError, OSError):  # The start reports that.
        if config.hours is not None and _has_unshared_text(config):
            return MUST_OVERLAP
    return ""


def _has_unshared_text(config: PeerConfig) -> bool:
    has_home = Path(config.home).expanduser().is_dir()
    home = Home.open(config.home, exclusive=False) if has_home else None
    if home is not None and (run := meant_run(config, home)):
        return _is_unshared(run) or bool(_text_holders(home.run_store(run.run_id, make=False)))
    if not config.new_swarm:  # A friend names a text only if it is their own.
        return config.ticket is not None and config.data is not None
    if config.model is None:
        return _is_unshared(load_run(run_file(config.run)))
    return config.private and not config.share_text and Path(config.data or "").expanduser().exists()


def _is_unshared(run: RunConfig) -> bool:
    return balances_texts(run) and not run.share_text


def _text_holders(store: RunStore) -> set[str]:
    """Return the members for whom all others wait. If the run has only one text, each peer may have a copy."""
    amendment = load_amendment(store)
    texts = [text for text in amendment.texts if text.counted_tokens] if amendment is not None else []
    return {text.holder for text in texts if not text.is_shared} if len(texts) > 1 else set()


def friends_apart(me: str, statuses: Mapping[str, Status], holders: set[str]) -> list[str]:
    """Return the names of the peers that never train with `me`, although one of the two needs the other's text."""
    names = []
    for peer_id, status in statuses.items():
        with contextlib.suppress(ValueError):  # One of the two has no hours.
            if {me, peer_id} & holders and not parse_hours(status.hours).overlaps(parse_hours(statuses[me].hours)):
                names.append(status.name)
    return names


class HoursWatch:
    """Warns as soon as this peer sees a friend whose hours cannot work with its own, also outside those hours."""

    def __init__(self, store: RunStore, bus: Bus) -> None:
        self._store = store
        self._bus = bus
        self._names = ""

    def poll(self, me: str, statuses: Mapping[str, Status]) -> None:
        """`statuses` has those of all online peers, including `me`."""
        has_hours = me in statuses and statuses[me].hours
        names = format_names(friends_apart(me, statuses, _text_holders(self._store))) if has_hours else ""
        if names != self._names:
            self._names = names
            text = f"your hours and those of {names} do not overlap, so with unshared texts you cannot both train"
            self._bus.emit(Warning(f"{text}. {ADVICE}" if names else "the hours fit", HOURS_TOPIC, is_over=not names))

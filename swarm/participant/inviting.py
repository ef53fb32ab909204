"""Who may invite friends, and what to tell them along with an invitation."""

from __future__ import annotations

import contextlib
import shlex
import time
from typing import Any

from swarm.config import RunConfig
from swarm.config.loop import HOW_TO_JOIN_LOOP
from swarm.errors import ConfigError, SwarmError
from swarm.host.gated_models import access_note
from swarm.host.home import Home
from swarm.network.access.invitation_word import shortened
from swarm.network.wire.maddr import who_can_join
from swarm.participant.access_file import own_ticket
from swarm.participant.invitation import invite_line, with_name
from swarm.units import DURATIONS


def may_invite(run: RunConfig, home: Home, peer_id: str) -> bool:
    """Whether the run is open, or this peer is its owner or a delegate."""
    with contextlib.suppress(SwarmError):
        return not run.is_private or "member" not in own_ticket(run, home, peer_id).chain
    return False


def needs_own_text(run: RunConfig) -> bool:
    return not run.share_text and any(source.files and source.hub is None for source in run.named_sources().values())


def invitation_notes(command: str, run: RunConfig) -> list[str]:
    """What the person who sends this command should know."""
    notes = [who_can_join([word for word in shlex.split(command) if word.startswith("/")]), access_note(run)]
    if run.loop is not None:
        notes.append(f"This run belongs to a training script. To join it, your friends {HOW_TO_JOIN_LOOP}.")
    elif needs_own_text(run):
        notes.append(
            "This run does not share its text. Your friend needs --data FOLDER at the end of the line, where FOLDER "
            "holds their own text, or files that you send them."
        )
    elif run.share_text:
        notes.append("Your friend needs no text: everyone who joins receives a copy of the run's text.")
    return [note for note in notes if note]


def named_invitation(home: Home, run: RunConfig, name: str) -> dict[str, Any]:
    """An invitation for one person and one week, as the web page shows it. Raises SwarmError."""
    if not (len(name) <= 40 and name.isprintable()):
        raise ConfigError("a name must be at most 40 visible characters")
    command = with_name(invite_line(home, run, until=time.time() + 7 * DURATIONS["d"]).command, name.strip() or None)
    data = " --data FOLDER" if needs_own_text(run) else ""
    return {"line": shortened(command) + data, "notes": invitation_notes(command, run)}

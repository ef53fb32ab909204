"""Who may invite friends, and what to tell them along with an invitation."""

from __future__ import annotations

import contextlib
import shlex
import textwrap
import time
from pathlib import Path
from typing import Any, NamedTuple

from swarm.config import RunConfig
from swarm.config.loop import HOW_TO_JOIN_LOOP
from swarm.errors import ConfigError, SwarmError
from swarm.host.gated_models import access_note
from swarm.host.home import Home
from swarm.host.installation import ARCHIVE, install_and_join, installable_copy, public_url
from swarm.network.access.invitation_word import invitation_in, shortened
from swarm.network.nat.relay_choice import relay_notice
from swarm.network.wire.maddr import who_can_join
from swarm.network.wire.relay_address import relay_in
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
    maddrs = [word for word in shlex.split(command) if word.startswith("/")]
    notes = [who_can_join(maddrs), access_note(run)]
    if relay_in(maddrs) and not run.is_private:
        notes.append("The relay's operator sees enough to join an open run such as this one.")
    if run.share_text:
        notes.append("Your friend needs no text: everyone who joins receives a copy of the run's text.")
    return [note for note in notes if note]


class FriendMessage(NamedTuple):
    """All that a friend needs to join, as paragraphs of text and commands."""

    opening: str
    line: str
    details: list[str]
    sender_notes: list[str]
    """not part of the message"""


def friend_message(line: str, maddrs: list[str], folder: Path, run: RunConfig | None) -> FriendMessage:
    """`line`: the join command, with these addresses. `folder`: for the file to attach. `run`: None for a group."""
    opening, details, join = "Help me train a model. Run this in a terminal (Linux, macOS or WSL2):", [], line
    if run is not None and run.loop is not None:
        opening, join = _wrapped(f"Help me train a model. To join, {HOW_TO_JOIN_LOOP}. The invitation:"), ""
    elif run is not None and needs_own_text(run):
        line = join = f"{line} --data FOLDER"
        details.append("The line needs --data FOLDER: a folder with your own text, or files from me.")
    steps, attachment = _install_steps(join, folder)
    details += steps
    if relay := relay_in(maddrs):
        details.append(_wrapped(f"{relay_notice(relay)} To refuse this, add --relay off."))
    return FriendMessage(opening, line, details, [f"Attach {attachment} if they need swarm."] if attachment else [])


def _install_steps(join: str, folder: Path) -> tuple[list[str], Path | None]:
    """How to install swarm and run `join`, and the file that this needs. Without `join`, the package is installed for
    the friend's own script."""
    opening = "If you have not installed swarm" if join else "If your script's environment lacks swarm"
    if url := public_url():
        return [f"{opening}:", install_and_join(join) if join else f"pip install git+{url}"], None
    if (file := installable_copy(folder)) is None:
        return [f"{opening}, ask me for the package that I installed."], None
    command = f"tar xf {ARCHIVE}; my-swarm/{install_and_join(join)}" if join else f"pip install ./{ARCHIVE}"
    return [_wrapped(f"{opening}, run this in the folder of the attached file:"), command], file


def _wrapped(text: str) -> str:
    return textwrap.fill(text, 79, break_on_hyphens=False, break_long_words=False)


def named_invitation(home: Home, run: RunConfig, name: str) -> dict[str, Any]:
    """An invitation for one person and one week, as the web page shows it. Raises SwarmError."""
    if not (len(name) <= 40 and name.isprintable()):
        raise ConfigError("a name must be at most 40 visible characters")
    command = with_name(invite_line(home, run, until=time.time() + 7 * DURATIONS["d"]).command, name.strip() or None)
    opening, line, details, notes = friend_message(shortened(command), invitation_in(command).maddrs, home.path, run)
    message = "\n\n".join([opening, line, *details])
    return {"line": line, "message": message, "notes": [*notes, *invitation_notes(command, run)]}

"""Who may invite friends, and what to tell them along with an invitation."""

import contextlib
import shlex
import textwrap
import time
from pathlib import Path
from typing import Any, NamedTuple

from swarm.averaging.traffic import MOST_DAILY_BYTES, USUAL_UPLOAD_BYTES_PER_S, total_round_bytes
from swarm.config import RunConfig
from swarm.config.loop import HOW_TO_JOIN_LOOP
from swarm.errors import ConfigError, SwarmError
from swarm.home.address_key import key_in
from swarm.home.control_socket import status_in_run
from swarm.home.home import Home
from swarm.home.last_plan import needed_memory
from swarm.home.run_store import RunStore
from swarm.host.hub.gated_models import access_note
from swarm.host.libraries.installation import (
    ARCHIVE,
    install_and_join,
    install_on_windows,
    installable_copy,
    public_url,
)
from swarm.host.program import start_words
from swarm.host.system import shell_word
from swarm.network.access.invitation_word import invitation_in, shortened
from swarm.network.nat.relay_choice import relay_notice
from swarm.network.wire.keys import Keypair, friendly_name
from swarm.network.wire.maddr import who_can_join
from swarm.network.wire.relay_address import relay_in
from swarm.peer.invitations.access_file import own_ticket
from swarm.peer.invitations.invitation import describe_run, invite_line, with_name
from swarm.peer.reports.model_size import stored_parameters
from swarm.units import DURATIONS, format_bytes, format_time_left, is_peer_name
from swarm.version import VERSION

KEYLESS_NOTE = "This run has no key (--no-key): anyone who finds the port of one of its peers can join."
OPEN_TERMS = "This run is open: anyone who has the line can join, and pass it on."


def describe_terms(people: str, until: float) -> str:
    return f"For {people}, until {time.strftime('%Y-%m-%d %H:%M', time.localtime(until))}."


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
    if not run.is_private and not key_in(maddrs):
        notes.append(KEYLESS_NOTE)
    if run.share_text:
        notes.append("Everyone who joins receives a copy of the run's text.")
    elif run.has_common_text:
        notes.append("Your friend needs no text: each peer reads its part from the Hugging Face hub.")
    return [note for note in notes if note]


class FriendMessage(NamedTuple):
    """The message that a friend needs to join, as paragraphs of text and commands."""

    opening: str
    line: str
    details: list[str]
    sender_notes: list[str]
    """Notes for the sender, which are not part of the message"""
    attachment: Path | None


def friend_message(
    line: str, maddrs: list[str], folder: Path, run: RunConfig | None, *, attachment_folder: Path | None = None
) -> FriendMessage:
    """Write the message that invites a friend. `line`: the join command, with these addresses. `folder`: the home
    folder, which by default also gets the file to attach. `run`: None for a group."""
    request = _request(folder, run)
    opening = _wrapped(f"{request} Run this in a terminal:")
    details: list[str] = []
    join = line
    if run is not None and run.loop is not None:
        opening = _wrapped(f"{request} To join, {HOW_TO_JOIN_LOOP}. The invitation:")
        join = ""
    elif run is not None and needs_own_text(run):
        line = join = f"{line} --data FOLDER"
        details.append("The line needs --data FOLDER: a folder with your own text, or files from me.")
    steps, attachment = _install_steps(join, attachment_folder or folder)
    details += steps
    if relay := relay_in(maddrs):
        details.append(_wrapped(f"{relay_notice(relay)} To refuse this, add --relay off."))
    return FriendMessage(opening, line, details, _attachment_notes(attachment), attachment)


def preparation_message(model: str, attachment_folder: Path) -> FriendMessage:
    """Asks a friend to install swarm and download a model of the hub, before its run starts."""
    line = f"swarm join --prepare {shell_word(model)}"
    opening = _wrapped(f"I will soon invite you to train {model}. To be ready, run this in a terminal:")
    steps, attachment = _install_steps(line, attachment_folder)
    return FriendMessage(opening, line, steps, _attachment_notes(attachment), attachment)


def _attachment_notes(attachment: Path | None) -> list[str]:
    return [f"Attach {attachment} if they need swarm."] if attachment else []


def _request(folder: Path, run: RunConfig | None) -> str:
    """Says what is trained, how large it is, and under which name the friend will see the sender."""
    request = "Help me train my models."
    if run is not None:
        parameters = stored_parameters(RunStore.of(folder.expanduser(), run.run_id))
        request = f"Help me train {describe_run(run, parameters)}."
    with contextlib.suppress(SwarmError):
        home = Home.open(folder, exclusive=False)
        if home.join_maddrs:
            name = home.remembered_name(None) or friendly_name(Keypair(home.key_bytes()).peer_id)
            memory = needed_memory(home.run_store(run.run_id)) if run else ""
            request += f" My peer, {name}, needs {memory}." if memory else f" My peer is called {name}."
        progress = status_in_run(home.path, run.run_id).get("progress") if run else None
        if progress and (progress["seconds_left"] or 0) > 3600:  # a shorter time is outdated when the friend reads it
            request += f" Time left: {format_time_left(progress['seconds_left'])}."
        if run is not None and (upload := describe_upload(run, home.run_store(run.run_id), progress or {})):
            request += f" Upload: {upload}."
    return request


def describe_upload(run: RunConfig, store: RunStore, progress: dict[str, Any]) -> str:
    """What a friend will send. Until the peer's `progress` has a speed, only the total can be forecast."""
    if progress.get("daily_bytes") and progress["seconds_left"] is not None:
        if (days := progress["seconds_left"] / DURATIONS["d"]) < 1:
            return f"about {format_bytes(round(days * progress['daily_bytes']))} for the rest of the run"
        return f"about {format_bytes(progress['daily_bytes'])} a day"
    if not run.averaging.method.has_inner_steps:
        return ""
    total = total_round_bytes(run, store.round_bytes.read(int) or 0)
    if 0 < total < MOST_DAILY_BYTES:
        return f"about {format_bytes(total)} for the whole run"
    return f"up to {format_bytes(MOST_DAILY_BYTES)} a day at {8 * USUAL_UPLOAD_BYTES_PER_S / 1e6:g} Mbit/s"


def _install_steps(join: str, folder: Path) -> tuple[list[str], Path | None]:
    """How to install swarm and run `join`, and the file that this needs. Without `join`, the package is installed for
    the friend's own script."""
    release = VERSION.rpartition(".")[0]
    opening = f"You need swarm {release}. To install or update it"
    if not join:
        opening = f"Your script's environment needs swarm {release}. To install or update it"
    url = public_url()
    on_windows = [
        "On Windows, run this in PowerShell, and then the first command in a new window:",
        install_on_windows(url),
    ]
    if url and join:
        return [f"{opening}:", install_and_join(join), *on_windows], None
    if url:
        return [f"{opening}:", f"pip install git+{url}"], None
    if (file := installable_copy(folder)) is None:
        return [_wrapped(f"{opening},") + "\nask me for the package that I installed."], None
    opening = _wrapped(f"{opening}, run this in the folder of the attached file:")
    if join:
        return [opening, f"tar xf {ARCHIVE}; my-swarm/{install_and_join(join)}", *on_windows], file
    return [opening, f"pip install ./{ARCHIVE}"], file


def _wrapped(text: str) -> str:
    return textwrap.fill(text, 79, break_on_hyphens=False, break_long_words=False)


def named_invitation(home: Home, run: RunConfig, name: str, home_option: str = "") -> dict[str, Any]:
    """An invitation for one person and one week, as the web page shows it. `home_option`: what a command needs to find
    the home folder. Raises SwarmError."""
    if name and not is_peer_name(name):
        raise ConfigError("a name must be at most 40 visible characters")
    until = time.time() + 7 * DURATIONS["d"]
    line = invite_line(home, run, until=until, name=name.strip())
    terms = OPEN_TERMS
    if line.ticket_id is not None:
        withdrawal = f"{start_words('remove')} {line.ticket_id}{home_option}"
        terms = f"{describe_terms('one person', until)} The owner withdraws it with: {withdrawal}"
    command = with_name(line.command, name.strip() or None)
    message = friend_message(shortened(command), invitation_in(command).maddrs, home.path, run)
    return {
        "line": message.line,
        "message": "\n\n".join([message.opening, message.line, *message.details]),
        "terms": terms,
        "notes": [*message.sender_notes, *invitation_notes(command, run)],
        "attachment": message.attachment.name if message.attachment else "",
    }

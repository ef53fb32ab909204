"""Multi-line texts that all views share: the join command, and the summary at the end of a run."""

import re
import textwrap

from swarm.events import Complete, Ready
from swarm.host.libraries.installation import as_invitation
from swarm.host.program import runnable
from swarm.units import printable


def join_block(ready: Ready) -> str:
    """The whole command on one line, because a cut or wrapped one cannot be pasted."""
    if not ready.can_invite:
        return "Only the run's owner can invite more people.\n"
    title, command, notes = friend_line(ready)
    below = "".join(f"\n{wrap_words(runnable(printable(note)), 79)}" for note in notes)
    return f"{title}\n\n  {printable(command, max_chars=10_000)}\n{below}\n".removesuffix("" if notes else "\n")


def friend_line(ready: Ready) -> tuple[str, str, list[str]]:
    """Return (title, command, notes)."""
    title = "Send this to a friend:"
    command = as_invitation(ready.join)
    notes = [ready.to_add, ready.note]
    if ready.invite:
        title = "Only invited people can join. Invite a friend with:"
        command = ready.invite
    elif ready.install.startswith("git clone"):
        title = "Send this to a friend. It installs swarm and joins:"
        command = ready.install
    elif ready.install:
        script = ready.install.partition(" --")[0]
        notes.insert(0, f"In a fresh copy of swarm, {script} with these options also installs it.")
    return title, command, [note for note in notes if note]


def wrap_words(text: str, width: int, *, indent: str = "") -> str:
    """Break lines only between words, and never within a command in backticks, so that it can be copied."""
    glued = re.sub("`[^`]*`", lambda command: command[0].replace(" ", "\0"), text)
    wrapper = textwrap.TextWrapper(width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    return wrapper.fill(glued).replace("\0", " ")


def ending_block(complete: Complete) -> str:
    steps = [f"  {purpose + ':':<11}{command}" for purpose, command in complete.next_steps.items()]
    return "\n".join([*complete.summary, "", *steps, ""])

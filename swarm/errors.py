"""Errors that users see: what happened, why, and what to do about it.

    SwarmError
    |- ConfigError        a file, flag or variable has a value that cannot be used (exit code 2)
    |- JoinError          joining the swarm failed: no run, wrong run, wrong clock, identity in use
    |  |- NobodyAnswers   no initial peer answered
    |  `- NotAdmitted     the run is for invited people, or its owner has removed this peer (exit code 77)
    |- NetworkError       one call to one peer failed
    |  |- PeerGone        the connection broke or the call timed out
    |  |- PeerRefused     the peer refused, and gave its reason
    |  `- BadMessage      the peer sent something that breaks the protocol
    |- StateError         downloaded or stored state is missing or does not match its hash
    `- HomeError          the home folder cannot be used (permissions, taken by another peer)
       `- DiskFull        the disk is full

Commands print `str(error)` and exit; the traceback appears only with -v. `assert` is for bugs in swarm itself.
"""

import difflib
import os
from collections.abc import Iterable
from pathlib import Path

from swarm.units import without_controls


class SwarmError(Exception):
    """Base class of user-facing errors. It says `what` happened, `why`, and what to `do`."""

    exit_code = 1
    peers_have_left = False
    """Whether a join has failed, and the peers on which it depended are gone"""

    def __init__(self, what: str, *, why: str = "", do: str = "") -> None:
        super().__init__(what)
        self.what, self.why, self.do = what, why, do

    @property
    def summary(self) -> str:
        """What happened and why, on one line."""
        return f"{self.what} ({self.why})" if self.why else self.what

    def __str__(self) -> str:
        lines = [self.what]
        if self.why:
            lines.append(f"  why:  {self.why}")
        if self.do:
            lines.append(f"  do:   {self.do}")
        # file names and keys can contain escape sequences, which a terminal would interpret
        return without_controls("\n".join(lines), keep="\n\t")


class ConfigError(SwarmError):
    exit_code = 2


class NewerFormat(ConfigError):
    """A run needs a newer version of swarm."""


class PluginError(ConfigError):
    """A method, an inner optimizer or a codec that a run names is not installed, or does not work."""


class JoinError(SwarmError):
    pass


class NobodyAnswers(JoinError):
    pass


class NotAdmitted(JoinError):
    exit_code = 77


class NetworkError(SwarmError):
    pass


class PeerGone(NetworkError):
    pass


class PeerRefused(NetworkError):
    pass


class BadMessage(NetworkError):
    pass


class StateError(SwarmError):
    pass


class HomeError(SwarmError):
    pass


class DiskFull(HomeError):
    pass


def one_line(error: BaseException, *, whole: bool = False) -> str:
    """The first line of an error's message, or with `whole` all lines joined; at most 300 characters. For an empty
    message, the error's type."""
    text = str(error).strip()
    return " ".join((text if whole else text.partition("\n")[0]).split())[:300] or type(error).__name__


def similar_path(path: str | Path) -> str:
    """Suggest an existing path in place of a mistyped one; empty if none is similar."""
    path = Path(path)
    try:
        names = set(os.listdir(os.path.expanduser(path.parent))) - {path.name}
    except OSError:
        return ""
    alike = difflib.get_close_matches(path.name, names, n=1, cutoff=0.75)
    return f"did you mean {path.parent / alike[0]}?" if alike else ""


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Suggest the most similar of the `known` words; empty if none is similar."""
    alike = difflib.get_close_matches(word, list(known), n=1)
    return f"did you mean {alike[0]}?" if alike else ""

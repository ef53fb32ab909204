"""Which system this is, what Windows is refused, and how its clock, shell and terminal differ."""

import os
import re
import shlex
import sys
import time
from collections.abc import Sequence

from swarm.errors import ConfigError

IS_WINDOWS = sys.platform == "win32"


def refuse_on_windows(what: str, *, why: str, instead: str = "") -> None:
    """Raise ConfigError on Windows. `instead`: an alternative to WSL2."""
    if IS_WINDOWS:
        do = "use WSL2: run wsl --install, and install swarm there"
        raise ConfigError(f"{what} is not available on Windows", why=why, do=f"{instead}, or {do}" if instead else do)


def thread_seconds() -> float:
    """A clock for short computations: this thread's CPU time, except on Windows, where that has steps of 16 ms."""
    return time.perf_counter() if IS_WINDOWS else time.thread_time()


def shell_command(words: Sequence[str]) -> str:
    """A command as the user types it: in a POSIX shell, or on Windows in PowerShell."""
    if not IS_WINDOWS:
        return shlex.join(words)
    command = " ".join(map(_powershell_word, words))
    return f"& {command}" if command.startswith("'") else command


def shell_word(value: object) -> str:
    """A path or a name as one argument of a suggested command. A leading `~/` keeps its meaning."""
    word = str(value)
    if IS_WINDOWS:
        return _powershell_word(os.path.expanduser(word))
    return f"~/{shlex.quote(word[2:])}" if word.startswith("~/") else shlex.quote(word)


def _powershell_word(word: str) -> str:
    if re.fullmatch(r"[\w:/\\.=-]+", word):
        return word
    return "'" + re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", word) + "'"  # curly quotes also end a string


def clear_screen_code() -> str:
    """The escape sequence that clears the terminal. Empty for a console of Windows that would print it as text."""
    if sys.platform == "win32":
        from swarm.host.windows_api import enable_escape_sequences

        if not enable_escape_sequences():
            return ""
    return "\x1b[H\x1b[J"

"""What the processes of all kinds of peers share: the log, the control socket, and how they end."""

import contextlib
import os
import traceback
from contextlib import ExitStack, closing

from swarm.config import PeerConfig
from swarm.errors import HomeError, SwarmError
from swarm.events import Bus, Failed, Warning
from swarm.home.control_socket import CommandHandler, ControlSocket
from swarm.home.home import Home
from swarm.host.program import print_error
from swarm.peer.supervision.restart import FOLLOWING_VARIABLE, STOPPED_BY_USER
from swarm.ui.journal import json_line
from swarm.ui.log_file import LogFile


def open_log_and_socket(stack: ExitStack, home: Home, bus: Bus, handle: CommandHandler) -> LogFile:
    """Log the events of `bus` and answer commands until `stack` closes. Problems of the folder become warnings."""
    log = stack.enter_context(closing(LogFile(home.path)))
    bus.listen(log.show)
    try:
        stack.enter_context(closing(ControlSocket(home.path, handle)))
    except HomeError as error:
        home.notes.append(error.summary)
    for note in home.notes:
        bus.emit(Warning(note))
    return log


def report_error(error: SwarmError, config: PeerConfig) -> int:
    """Print the error with which a peer ends, and return its exit code."""
    if config.verbose:
        traceback.print_exc()
    print_error(error)
    if config.ui == "json":
        kind = next(cls.__name__ for cls in type(error).__mro__ if cls.__module__ == SwarmError.__module__)
        with contextlib.suppress(OSError):  # the reader may have gone
            print(json_line(Failed(kind, error.what, error.why, error.do)), end="", flush=True)
    return error.exit_code


def code_after_stop() -> int:
    """Return the exit code of a peer that was told to stop."""
    return STOPPED_BY_USER if FOLLOWING_VARIABLE in os.environ else 0

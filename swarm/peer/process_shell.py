"""What peers, rendezvous peers, followers and training scripts all keep in their home folder while they run."""

from contextlib import ExitStack, closing

from swarm.errors import HomeError
from swarm.events import Bus, Warning
from swarm.home.control_socket import CommandHandler, ControlSocket
from swarm.home.home import Home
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

"""The signals that end a peer: Ctrl+C, SIGTERM, and SIGHUP when its terminal is closed."""

import contextlib
import ctypes
import faulthandler
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from types import FrameType

from swarm.host.processes import HANG_UP, STACK_SIGNALS, STOPS, terminate_main_thread, unblock_stops
from swarm.network.transport.watchdog import PR_SET_PDEATHSIG

ECHO_S = 1.0
"""A Ctrl+C that arrives again within this time is the same one, passed on by a wrapper such as `timeout`"""


def on_stop_signals(handler: Callable[[int, FrameType | None], object]) -> None:
    for number in STOPS:
        if number != HANG_UP or signal.getsignal(number) != signal.SIG_IGN:  # ignored: started with nohup
            signal.signal(number, handler)


def finish_with_parent() -> None:
    """Make a peer finish as after Ctrl+C if its parent is killed (Linux only). Call it in the peer before it starts."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)


def _write_stacks(number: int, frame: FrameType | None) -> None:
    """`faulthandler.register` would read the frames of running threads without the GIL, which can crash a busy peer."""
    faulthandler.dump_traceback(file=2)


class Interrupted(BaseException):
    """Raised by the first signal while the peer joins. Not an Exception, because libraries may suppress those."""


class Stop:
    """The first signal asks the peer to finish, and only a later Ctrl+C ends it at once. Programs repeat SIGTERM
    without meaning that, as when a machine shuts down during a stop, and have SIGKILL if they do mean it.

    `asked` is a plain attribute and not an Event. A signal handler can interrupt the main thread within Event.wait(),
    and would then wait forever in Event.set(), for a lock that the main thread holds."""

    def __init__(self) -> None:
        self.asked = False
        self.child: subprocess.Popen[bytes] | None = None
        """A peer that this process runs, and that has to end at once with it"""
        self._at_once = False
        self._asked_at = 0.0

    @contextlib.contextmanager
    def at_once(self) -> Iterator[None]:
        """Let the first signal raise Interrupted within the block: joining can take minutes, and there is nothing to
        finish."""
        self._at_once = True
        try:
            if self.asked:
                raise Interrupted
            yield
        finally:
            self._at_once = False

    def ask(self) -> None:
        """Request a stop as the first signal does. Can be called from any thread."""
        if not self.asked:
            terminate_main_thread()

    def follows(self) -> bool:
        """Wait briefly for a stop. A signal to a whole job may end a helper process before it reaches this one."""
        deadline = time.monotonic() + ECHO_S
        while not self.asked and time.monotonic() < deadline:
            time.sleep(ECHO_S / 20)
        return self.asked

    def install(self) -> None:
        on_stop_signals(self._on_signal)
        unblock_stops()  # they are blocked while a peer goes into a pause
        for number in STACK_SIGNALS:
            signal.signal(number, _write_stacks)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if self.asked:
            if number == signal.SIGINT and now - self._asked_at >= ECHO_S:
                if self.child is not None:
                    self.child.kill()
                os._exit(130)  # the watchdog ends p2pd and removes its sockets
            return
        self.asked = True
        self._asked_at = now
        if self._at_once:
            raise Interrupted

"""Lets a signal stop a training script as it stops a peer. A signal for which the script has a handler is left alone.

SIGTERM raises SystemExit(0), and Ctrl+C raises KeyboardInterrupt as usual; after either, the script's peer saves its
work and leaves. Neither interrupts an optimizer step or that saving, unless it is a second Ctrl+C.
"""

import _thread
import contextlib
import math
import os
import signal
import threading
import time
from collections.abc import Iterator
from types import FrameType
from typing import Any

from swarm.peer.supervision.peer_signals import ECHO_S

_DEFAULTS: dict[int, Any] = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL}


class ScriptSignals:
    def __init__(self) -> None:
        self._pid: int | None = None
        """The id of the process whose peer is open"""
        self._signaled_at = -math.inf
        self._is_terminated = False
        self._is_deferring = False
        self._is_held = False
        self._patience_s: float | None = None
        self._is_overdue = False
        self.pending = 0
        """The number of the signal whose exception is deferred, or 0"""

    @property
    def has_arrived(self) -> bool:
        return self._signaled_at > -math.inf

    @property
    def is_pending(self) -> bool:
        """Whether a signal waits for the end of a `deferred` block."""
        return bool(self.pending)

    def install(self) -> None:
        self._pid = os.getpid()
        if _is_main_thread():
            for number, default in _DEFAULTS.items():
                handler = signal.getsignal(number)
                owner = getattr(handler, "__self__", None)
                if handler == default or (isinstance(owner, ScriptSignals) and owner._pid is None):
                    signal.signal(number, self._on_signal)

    def remove(self) -> None:
        """Restore the default signal handlers. On another thread the handlers have to stay, and then do what the
        defaults would."""
        self._pid = None
        if _is_main_thread():
            for number, default in _DEFAULTS.items():
                if signal.getsignal(number) == self._on_signal:
                    signal.signal(number, default)

    @contextlib.contextmanager
    def deferred(self) -> Iterator[None]:
        """Raise a signal's exception only at the end of this block."""
        if self._is_deferring or not _is_main_thread():
            yield
            return
        self._is_deferring = True
        try:
            yield
        finally:
            self._is_deferring = False
            number = 0
            if not self._is_held:
                number, self.pending = self.pending, 0
        if number:
            raise _exception_of(number)

    def hold(self, *, patience_s: float | None = None) -> None:
        """Defer each later signal until `take` is called, so that the ranks of a node can stop at the same step. After
        `patience_s`, it is raised nevertheless, unless a `deferred` block is under way."""
        self._is_held = True
        self._patience_s = patience_s

    def take(self, number: int) -> BaseException:
        """Return the exception of a signal that any rank has received. If it arrives here now, that is its echo."""
        self._signaled_at = time.monotonic()
        self._is_terminated |= number == signal.SIGTERM
        self.pending = 0
        return _exception_of(number)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self._pid != os.getpid():  # a fork, such as the worker of a pool
            signal.signal(number, _DEFAULTS[number])
            signal.raise_signal(number)
            return
        if self._is_overdue:
            self._is_overdue = False
            if self.pending and not self._is_deferring:
                raise self.take(self.pending)
            return
        now = time.monotonic()
        if now - self._signaled_at < ECHO_S or (number == signal.SIGTERM and self._is_terminated):
            return
        if number == signal.SIGINT and self.has_arrived:
            self._signaled_at = now
            raise KeyboardInterrupt
        self._signaled_at = now
        self._is_terminated = number == signal.SIGTERM
        if number == signal.SIGTERM and hasattr(signal, "SIGCHLD") and callable(signal.getsignal(signal.SIGCHLD)):
            # A DataLoader would raise an error in the middle of the saving, for workers that the signal has ended.
            signal.signal(signal.SIGCHLD, lambda number, frame: None)
        if not (self._is_deferring or self._is_held):
            raise _exception_of(number)
        self.pending = number
        if self._patience_s is not None:
            timer = threading.Timer(self._patience_s, self._insist)
            timer.daemon = True
            timer.start()

    def _insist(self) -> None:
        if (number := self.pending) and self._pid is not None:
            self._is_overdue = True
            _thread.interrupt_main(signal.Signals(number))


def _exception_of(number: int) -> BaseException:
    return SystemExit(0) if number == signal.SIGTERM else KeyboardInterrupt()


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()

"""Peer processes that are forked from a server which has already imported the libraries.

`python -m swarm.peer` needs 4 to 5 CPU seconds to import torch, transformers and hivemind, and the tests start about
two hundred peers. Python's fork server imports them once, so a peer starts in tens of milliseconds. It runs the same
`main`, with real sockets, p2pd and signals.
"""

import contextlib
import gc
import io
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from multiprocessing import forkserver, get_context
from multiprocessing.connection import Connection
from typing import Any

from swarm.peer.supervision.restart import preloaded_modules

_TINY_MODEL_MODULES = [f"transformers.models.{name}.modeling_{name}" for name in ("auto", "gptj", "llama")]
_LATE_MODULES = [
    "swarm.export.runtimes.gguf_export",
    "swarm.launch.start_notes",
    "scipy.stats",
    "netaddr",
    "wakepy",
]
"""A peer imports them only when it needs them"""
LOADED = ["swarm.peer.process", *preloaded_modules(), *_TINY_MODEL_MODULES, *_LATE_MODULES]

_context = get_context("forkserver")
_context.set_forkserver_preload(LOADED)
_server: Any = forkserver._forkserver  # type: ignore[attr-defined]


def _new_session() -> None:
    os.setsid()
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # if the tests run under nohup, the peer would ignore it too


class Forked:
    """The part of the interface of `subprocess.Popen` that tests and benchmarks use."""

    def __init__(
        self, main: Callable[[list[str]], int], arguments: Sequence[str], *, enter: Callable[[], object] = _new_session
    ) -> None:
        """`main`: what runs with `arguments` and returns an exit code. `enter`: what is done in the new process
        before."""
        (out, out_end), (err, err_end) = _context.Pipe(duplex=False), _context.Pipe(duplex=False)
        _server.ensure_running()
        run_arguments = (main, list(arguments), enter, out_end, err_end, _server._forkserver_authkey)
        self._process = _context.Process(target=_run, args=run_arguments)
        self._process.start()
        out_end.close()
        err_end.close()
        self.stdout, self.stderr = _text(out), _text(err)

    @property
    def pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        if self._process.exitcode is None:
            raise subprocess.TimeoutExpired("swarm.peer", timeout or 0.0)
        return self._process.exitcode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _text(end: Connection) -> io.TextIOWrapper:
    file = os.fdopen(os.dup(end.fileno()), "r")
    end.close()
    assert isinstance(file, io.TextIOWrapper)
    return file


def peer(arguments: list[str]) -> int:
    """Run a peer like `python -m swarm.peer`."""
    from swarm.peer import main

    sys.argv = ["swarm.peer", *arguments]
    return main(arguments)


def _run(
    main: Callable[[list[str]], int],
    arguments: list[str],
    enter: Callable[[], object],
    out: Connection,
    err: Connection,
    server_key: bytes,
) -> None:
    _server._forkserver_authkey = server_key  # so that a follower can fork its peers from the same server
    gc.freeze()  # or each fork would scan, and thereby copy, the objects of all libraries
    for end, number in ((out, 1), (err, 2)):
        os.dup2(end.fileno(), number)
        end.close()
    sys.stdout, sys.stderr = os.fdopen(1, "w", closefd=False), os.fdopen(2, "w", closefd=False)
    enter()
    code = main(arguments)
    with contextlib.suppress(OSError):  # nobody reads it any more
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)

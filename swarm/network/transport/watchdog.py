"""Ends libp2p's daemon when the peer's process ends, in whatever way, SIGKILL included.

It runs as a process of its own in its own session: `python -I -S watchdog.py PROGRAM ARGUMENTS...`, in FOLDER. It uses
only the standard library, so that it starts in about 20 ms. It holds the read end of a pipe whose write end only the
peer has, so the end of file means that the peer is gone. Then it kills the daemon and removes FOLDER with the daemon's
sockets. A daemon that is started directly outlives a killed parent and keeps its stdout open (measured with hivemind
1.1.12).
"""

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import threading

PR_SET_PDEATHSIG = 1
MAX_FILES_VARIABLE = "P2PD_MAX_FILES"


def die_with_parent() -> None:
    """Make the kernel end the daemon if this watchdog is killed, on Linux. It runs in the daemon's process before the
    daemon starts."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def limit_open_files(most: int) -> None:
    """Limit the open files of this process and the daemon. The hard limit is lowered too, since Go raises the soft one
    to it."""
    if sys.platform == "win32":  # this module is imported there, but does not run
        return
    import resource

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = hard if 0 <= hard < most else most
    with contextlib.suppress(OSError, ValueError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))


def main(folder: str, command: list[str]) -> int:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl+C is for the peer; the watchdog ends after it
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if MAX_FILES_VARIABLE in os.environ:
        limit_open_files(int(os.environ[MAX_FILES_VARIABLE]))
    with open(os.path.join(folder, "daemon.log"), "wb") as log:
        daemon = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, preexec_fn=die_with_parent)
    peer_gone = threading.Event()

    def follow_daemon() -> None:
        code = daemon.wait()
        if not peer_gone.is_set():  # the daemon ended first: the peer notices, reads the log and removes FOLDER
            os._exit(code if code > 0 else 1)

    threading.Thread(target=follow_daemon, daemon=True).start()
    while os.read(0, 4096):
        pass
    peer_gone.set()
    daemon.kill()
    daemon.wait()
    shutil.rmtree(folder, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(os.getcwd(), sys.argv[1:]))

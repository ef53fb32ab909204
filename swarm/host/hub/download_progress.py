"""Reports the progress of long downloads: on stderr, unless a peer has redirected the reports to its status."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator

from swarm.host.program import print_stderr
from swarm.units import format_bytes, format_time_left
lazy from swarm.host.hardware.stay_awake import stay_awake

FIRST_REPORT_S, DOWNLOAD_REPORT_S = 3.0, 15.0

_listeners: list[Callable[[str], object]] = [lambda text: print_stderr(f"downloading {text}") if text else None]


@contextlib.contextmanager
def redirect_download_progress(listener: Callable[[str], object]) -> Iterator[None]:
    """Send the progress of downloads to a listener within the block. `listener` receives the reports of all threads,
    and an empty text when a reported download has ended."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


@contextlib.contextmanager
def download_progress(what: str, total_bytes: int, received_bytes: Callable[[], int]) -> Iterator[None]:
    """Poll `received_bytes` on a thread, so that reports continue while the connection stalls, or while another
    process downloads the same files. The computer stays awake meanwhile."""
    began = time.monotonic()
    initial = received_bytes()
    is_over = threading.Event()

    def describe() -> str:
        received = min(received_bytes(), total_bytes)
        rate = (received - initial) / (time.monotonic() - began)
        left = f", about {format_time_left((total_bytes - received) / rate)} left" if rate > 0 else ""
        return f"{what}: {format_bytes(received)} of {format_bytes(total_bytes)}{left}"

    def report() -> None:
        if is_over.wait(FIRST_REPORT_S):
            return
        listener = _listeners[-1]
        with stay_awake():
            while not is_over.is_set():
                listener(describe())
                is_over.wait(DOWNLOAD_REPORT_S)
        listener("")

    thread = threading.Thread(target=report, name="download progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()

"""Prevents idle sleep of a computer that is plugged in. Its screen still locks, and closing the lid suspends it."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterator

from wakepy import keep

from swarm.host.sensors import is_on_battery

POWER_POLL_S = 30.0

log = logging.getLogger(__name__)


@contextlib.contextmanager
def stay_awake() -> Iterator[None]:
    """Works on macOS and on Linux desktops, and does nothing elsewhere."""
    done = threading.Event()
    thread = threading.Thread(target=_inhibit_sleep, args=(done,), name="stay awake", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(1.0)  # the desktop may not answer


def _inhibit_sleep(done: threading.Event) -> None:
    try:
        while not done.is_set():
            on_battery = is_on_battery()
            with contextlib.nullcontext() if on_battery else keep.running(on_fail="pass"):
                while not done.wait(POWER_POLL_S) and is_on_battery() == on_battery:
                    pass
    except Exception:  # each desktop fails in its own way, and none is a reason to stop training
        log.info("idle sleep cannot be prevented", exc_info=True)

"""Public names of earlier releases that have no successor under another name. Only `_moved.py` refers to them."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable

from swarm.config import PeerConfig
from swarm.config.hours import format_minute, minute_of_day, parse_hours
from swarm.peer.supervision import restart

NEED_EXTRAS = (".parquet", ".gz", ".zst", ".xlsx", ".docx", ".pdf")
"""suffixes of the data files that once needed an optional package"""


def wait_for(hours: str | None, is_asked: Callable[[], bool]) -> bool:
    """Sleep until `hours` begin. Returns False if `is_asked` becomes true first."""
    if hours is None or minute_of_day() in (spans := parse_hours(hours)):
        return True
    begin = format_minute(spans.next_begin(minute_of_day()))
    print(f"asleep until {begin} (--hours {hours}); Ctrl+C ends it", file=sys.stderr, flush=True)
    while minute_of_day() not in spans:  # polled, because clocks are set and laptops sleep
        time.sleep(restart.SUPERVISOR_POLL_S)
        if is_asked():
            return False
    return True


def watch(config: PeerConfig, live: restart.PeerMain) -> int:
    """`restart.supervise` for a `live` that does not wait for `config.hours` itself."""

    def live_within_hours(config: PeerConfig, on_ready: Callable[[], object]) -> int:
        stops: list[int] = []
        handlers = {
            number: signal.signal(number, lambda received, frame: stops.append(received))
            for number in (signal.SIGINT, signal.SIGTERM)
        }
        wait_for(config.hours, lambda: bool(stops))
        for number, handler in handlers.items():
            signal.signal(number, handler)
        return restart.DONE if stops else live(config, on_ready)

    return restart.supervise(config, live_within_hours)

"""The user's control over a running peer: pauses and limits.

Both are stored in the home folder, so they survive a restart. A changed limit applies until the peer is started with a
different value for that option.
"""

import contextlib
import dataclasses
import json
import math
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from swarm.config import PeerConfig
from swarm.config.hours import format_clock_time, format_minute, minute_of_day, parse_hours
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.home.unwritten import write_soon
from swarm.host.files import atomic_write
from swarm.host.hardware import sensors
from swarm.peer.options.peer_options import LIMITS_HELP, parse_peer_config
from swarm.ui.ending import home_option

STEERING_FILE = "steering.json"
NO_LIMIT = "off"
ASKED = "you asked for it"
SENSORS_EVERY_S = 15.0
COOL_DOWN_S = 300.0
"""The duration of a pause for heat or for another program, so that the peer does not leave and join constantly"""

type LimitChanges = dict[str, dict[str, Any]]
"""For each option, the value with which the peer was started, and the one that replaces it"""


@dataclasses.dataclass(frozen=True)
class PauseRequest:
    why: str
    until: float | None = None
    """The end in seconds since 1970, or None if the pause lasts until the peer is resumed"""


class Steering:
    """The pauses and limits of one peer. Thread-safe."""

    def __init__(self, config: PeerConfig, home: Path, *, clock: Callable[[], float] = time.time) -> None:
        self.config = self._started_with = config
        """The peer's config with the current limits"""
        self._file = home / STEERING_FILE
        self._clock = clock
        self._lock = threading.RLock()
        self._home_option = home_option(Home.open(home, exclusive=False))
        self._pause: PauseRequest | None = None
        self._changes: LimitChanges = {}
        self._is_on_battery = False
        self._closed = threading.Event()
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError, ConfigError):
            saved = json.loads(self._file.read_bytes())
            if pause := saved["pause"]:
                self._pause = PauseRequest(str(pause["why"]), pause["until"] and float(pause["until"]))
            limits = {key: one["to"] for key, one in saved["limits"].items() if one["from"] == getattr(config, key)}
            self.config, self._changes = self._with_limits(limits)

    def start(self) -> None:
        """Watch the machine's sensors until `close`."""

        def watch() -> None:
            while not self._closed.wait(SENSORS_EVERY_S):
                self.read_sensors()

        self.read_sensors()
        threading.Thread(target=watch, name="sensors", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def pause(self, seconds: float | None = None, *, why: str = ASKED) -> None:
        """Raises HomeError, and then changes nothing. So does `resume`."""
        with self._lock:
            self._change(PauseRequest(why, None if seconds is None else self._clock() + seconds), {})

    def resume(self) -> None:
        with self._lock:
            self._change(None, {})

    def set_limits(self, changes: Mapping[str, str]) -> None:
        """Change and store the peer's limits. `changes`: values as on the command line, or "off". Raises ConfigError
        or HomeError, and then changes nothing."""
        with self._lock:
            self._change(self._pause, changes)
        self.read_sensors()

    def execute(self, request: Mapping[str, Any], **others: Callable[[], object]) -> None:
        """Execute a request from the control socket. `others`: the caller's own commands. Raises SwarmError, or
        KeyError for an unknown command."""
        commands: dict[str, Callable[[], object]] = {
            "status": lambda: None,
            "pause": lambda: self.pause(request.get("seconds")),
            "resume": self.resume,
            "limits": lambda: self.set_limits(dict(request["changes"])),
            **others,
        }
        commands[request["command"]]()

    def limits(self) -> dict[str, Any]:
        return {key: getattr(self.config, key) for key in LIMITS_HELP}

    def is_pause_asked(self) -> bool:
        """Whether there is a pause that `resume` ends."""
        pause = self._pause
        return pause is not None and (pause.until is None or self._clock() < pause.until)

    def pause_reason(self) -> str:
        """Why the peer must not train now, and until when; empty if it may."""
        pause = self._pause
        hours = self.config.hours
        if pause is not None and pause.until is None:
            return f"until swarm resume{self._home_option}: {pause.why}"
        if pause is not None and pause.until is not None and self._clock() < pause.until:
            return f"until {format_clock_time(pause.until, self._clock())}: {pause.why}"
        if hours is not None and minute_of_day() not in parse_hours(hours):
            return f"until {format_minute(parse_hours(hours).next_begin(minute_of_day()))}: its hours are {hours}"
        return "until it is plugged in: this machine is on battery" if self._is_on_battery else ""

    def is_resting(self) -> bool:
        """Whether the peer is outside its hours, and may serve its model. A command or the battery forbids that."""
        config = self.config
        pause = self._pause
        is_commanded = pause is not None and pause.why == ASKED and self.is_pause_asked()
        if config.hours is None or config.outside_hours != "serve" or is_commanded or self._is_on_battery:
            return False
        return minute_of_day() not in parse_hours(config.hours)

    def paused_until(self) -> float:
        """When the peer may train again, in seconds since 1970: infinite if that is unknown, and 0 if it may now."""
        pause = self._pause
        if self._is_on_battery or (pause is not None and pause.until is None):
            return math.inf
        now = self._clock()
        end = max(now, pause.until or now) if pause is not None else now
        if self.config.hours is not None:
            end = parse_hours(self.config.hours).first_moment(end)
        return end if end > now else 0.0

    def read_sensors(self) -> None:
        config = self.config
        why = ""
        self._is_on_battery = config.on_battery == "pause" and sensors.is_on_battery()
        if config.max_temperature and (celsius := sensors.hottest_celsius() or 0) > config.max_temperature:
            why = f"the temperature reached {celsius:.0f} C"
        elif config.on_busy_gpu == "pause" and (program := sensors.other_gpu_user(config.device)):
            why = f"{program} uses the GPU"
        with self._lock:
            pause = self._pause
            if why and (pause is None or (pause.until is not None and pause.until < self._clock() + COOL_DOWN_S / 2)):
                self._pause = PauseRequest(why, self._clock() + COOL_DOWN_S)  # even on a full disk
                write_soon(self._file, _json(self._pause, self._changes))

    def _change(self, pause: PauseRequest | None, limits: Mapping[str, str]) -> None:
        """A request takes effect only once it is stored, since a pause replaces the process."""
        config, changes = self._with_limits(limits)
        atomic_write(self._file, _json(pause, changes))
        self._pause = pause
        self.config = config
        self._changes = changes

    def _with_limits(self, limits: Mapping[str, str]) -> tuple[PeerConfig, LimitChanges]:
        if unknown := limits.keys() - LIMITS_HELP.keys():
            raise ConfigError(f"{min(unknown)} is not a limit that can change while a peer runs")
        parsed = parse_peer_config([f"--{key}={text}" for key, text in limits.items() if text != NO_LIMIT], {})
        changes = {key: {"from": getattr(self._started_with, key), "to": text} for key, text in limits.items()}
        config = dataclasses.replace(self.config, **{key: getattr(parsed, key) for key in limits})
        return config, self._changes | changes


def _json(pause: PauseRequest | None, changes: LimitChanges) -> bytes:
    return json.dumps({"pause": pause and dataclasses.asdict(pause), "limits": changes}, indent=1).encode()

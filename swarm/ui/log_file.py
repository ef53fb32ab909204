"""Writes a peer's output with timestamps to peer.log in its home folder. The log is rotated."""

import contextlib
import logging
import time
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Any, TextIO, cast

from swarm.events import Event
from swarm.home.address_key import without_key
from swarm.host.files import open_private
from swarm.ui.console import PlainView

LOG_FILE = "peer.log"
LOG_BYTES, OLD_LOGS, LOG_STATUS_S = 2_000_000, 2, 60.0


class LogFile(RotatingFileHandler):
    """Writes the peer's rotated log. `show` is a listener for `Bus.listen`."""

    def __init__(self, home: Path) -> None:
        super().__init__(home / LOG_FILE, maxBytes=LOG_BYTES, backupCount=OLD_LOGS, encoding="utf-8", delay=True)
        self.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%Y-%m-%d %H:%M:%S"))
        self._view = PlainView(cast(TextIO, self), verbose=False, interval_s=LOG_STATUS_S)

    def show(self, event: Event) -> None:
        self._view.show(event, time.monotonic())

    def write(self, text: str) -> None:
        for line in filter(None, without_key(text).splitlines()):  # logs are pasted into bug reports
            self.handle(logging.makeLogRecord({"msg": line}))

    def handleError(self, record: logging.LogRecord) -> None:
        """Ignore an error in writing. A full disk is reported by the checkpoint writer instead."""

    def flush(self) -> None:
        with contextlib.suppress(OSError):
            super().flush()

    def close(self) -> None:
        with contextlib.suppress(OSError):
            super().close()

    def _open(self) -> Any:
        """Only the user can read the file, since it contains the page's secret link."""
        return open(self.baseFilename, "a", encoding="utf-8", opener=open_private)

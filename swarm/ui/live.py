"""`--ui live`: a panel that stays at the bottom of the terminal, with all else scrolling above it.

The panel has only what changes, because a terminal of 24 lines must have room for all of it. The join command is above
it also because borders and wrapped lines would spoil copy and paste.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Iterator
from typing import Any, TextIO

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from swarm.events import TOLD_TO_STOP, Check, Complete, Event, Progress, Ready, Round, Validation, Warning
from swarm.ui.blocks import ending_block, join_block
from swarm.ui.status import (
    UiState,
    apply_event,
    detail_lines,
    fold_fields,
    headline,
    loss_explained,
    round_line,
    sample_lines,
)
from swarm.units import printable

REFRESH_S = 0.25
FRAME = 4
"""columns that the panel's frame takes"""
MARGIN = 2
"""columns beside the panel, where a terminal writes ^C: on the next line it would spoil the panel"""


class LiveView:
    """Draws at most every REFRESH_S, and on the calling thread, so that `ViewThread` handles its errors."""

    def __init__(self, stream: TextIO, *, verbose: bool = False) -> None:
        self._verbose = verbose
        self._console = Console(file=stream, highlight=False, markup=False, emoji=False)
        self._live = Live(console=self._console, auto_refresh=False, redirect_stdout=True, redirect_stderr=True)
        self._status = UiState()
        self._drawn_at = float("-inf")
        self._stale = False
        self._rerouted: list[tuple[logging.StreamHandler[Any], Any]] = []
        self._started = False

    def show(self, event: Event, now: float) -> None:
        if not self._started:
            self._start()
        before, self._status = self._status, apply_event(self._status, event, now)
        self._stale = True
        if isinstance(event, Check):
            self._console.print(check_row(event))
        elif isinstance(event, Ready):
            self._console.print(Text(f"\n{join_block(event)}"), soft_wrap=True)
        elif isinstance(event, Complete):
            self._console.print(Text(f"\n{ending_block(event)}"), soft_wrap=True)
        elif isinstance(event, Warning) and not event.is_over and event.text not in before.warnings:
            # the terminal wraps it, so that a command in it can be copied
            self._console.print(Text(f"{time.strftime('%H:%M')} {printable(event.text)}", "yellow"), soft_wrap=True)
        elif isinstance(event, Progress) and before.progress is None:
            self._console.print(Text(loss_explained(self._status), "dim"))
        elif isinstance(event, Validation) and (lines := sample_lines(event)):
            self._console.print(Text("\n".join([f"held-out answers after {event.swarm_tokens:,} tokens:", *lines])))
        elif isinstance(event, Round) and self._verbose:
            self._console.print(Text(round_line(event), "dim"))
        if time.monotonic() - self._drawn_at >= REFRESH_S or self._status.activity != before.activity:
            self._draw()

    def idle(self) -> None:
        if not self._started:  # the first event takes seconds, so show that the peer is starting
            self._start()
            self._draw()
        elif self._stale:
            self._draw()

    def close(self) -> None:
        if self._started:
            self._draw()
            self._live.stop()
            for handler, stream in self._rerouted:
                handler.setStream(stream)

    def _start(self) -> None:
        self._started = True
        before = sys.stdout, sys.stderr
        self._live.start()
        self._console.show_cursor(True)  # rich hides it, and it would stay hidden after a kill
        for handler in _stream_handlers():
            if handler.stream in before:  # they have the real stream, which rich has replaced
                self._rerouted.append((handler, handler.stream))
                handler.setStream(sys.stderr)

    def _draw(self) -> None:
        self._drawn_at, self._stale = time.monotonic(), False
        self._live.update(panel(self._status, self._console.width - MARGIN), refresh=True)


def check_row(check: Check) -> RenderableType:
    """The first line of the check's text, wrapped beside its name. Text from other peers goes in as `Text`, never as
    markup."""
    row = Table.grid(padding=(0, 2, 0, 0))
    row.add_column(width=10)
    row.add_column(width=7, justify="right")
    row.add_row(
        Text(printable(check.name), "cyan"), f"{check.seconds:.1f} s", Text(printable(check.text.partition("\n")[0]))
    )
    return row


def panel(status: UiState, width: int) -> RenderableType:
    """Build the panel, `width` columns wide: the peer's state, then warnings, newest first. Each warning has one line
    here, and is printed in full above the panel."""
    style = "bold yellow" if status.activity.state in ("waiting", "paused") else "bold"
    parts: list[RenderableType] = [Text(fold_fields(headline(status), width - FRAME), style)]
    parts += [
        Text(f"warning: {printable(text)}", "yellow", no_wrap=True, overflow="ellipsis")
        for text in reversed(status.warnings)
    ]
    parts += [Text(fold_fields(line, width - FRAME)) for line in detail_lines(status)]
    title = f"swarm  {printable(status.ready.run_id)}" if status.ready else "swarm"
    keys = "Ctrl+C again stops at once" if status.activity.state == "leaving" else "Ctrl+C stops this peer"
    if status.left is not None:
        keys = "the same command resumes the run" if status.left == TOLD_TO_STOP and not status.complete else ""
    return Panel(Group(*parts), title=Text(title), subtitle=Text(keys) if keys else None, width=width)


def _stream_handlers() -> Iterator[logging.StreamHandler[Any]]:
    loggers = [logging.getLogger(), *map(logging.getLogger, list(logging.root.manager.loggerDict))]
    for handler in {handler for logger in loggers for handler in logger.handlers}:
        if isinstance(handler, logging.StreamHandler) and not isinstance(handler, logging.FileHandler):
            yield handler

"""`--ui live`: a panel that stays at the bottom of the terminal, with all else scrolling above it.

The panel is short, because a terminal of 24 lines must have room for the whole start. The join command is above it
because borders and wrapped lines would spoil copy and paste.
"""

import logging
import sys
import textwrap
import time
from collections.abc import Iterator
from typing import Any, TextIO

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from swarm.events import TOLD_TO_STOP, Check, Complete, Event, Progress, Ready, Round, Validation, Warning
from swarm.host.output_filter import unfiltered
from swarm.host.program import runnable
from swarm.ui.blocks import ending_block, join_block, wrap_words
from swarm.ui.status import (
    UiState,
    answer_rows,
    apply_event,
    arrival_lines,
    detail_lines,
    fold_fields,
    headline,
    loss_explained,
    reward_fields,
    round_line,
    sample_lines,
    training_line,
)
from swarm.units import printable

REFRESH_S = 0.25
FRAME = 4
"""The columns that the panel's frame takes"""
MARGIN = 2
"""The columns beside the panel, where a terminal writes ^C. On the next line it would spoil the panel"""
LABEL, MAX_WARNING_CHARS = 10, 120
ROUTINE_CHECKS = {
    "page": "",
    "network": "",
    "training": "",
    "reachable": "unknown",
    "state": "the initial model",
    "access": "private",
}
"""Names of checks, and how their texts begin when the panel says the same. Only -v prints those, so that the start fits
one screen"""


class LiveView:
    """Draws at most every REFRESH_S, and on the calling thread, so that `ViewThread` handles its errors."""

    def __init__(self, stream: TextIO, *, verbose: bool = False) -> None:
        self._verbose = verbose
        self._console = Console(file=unfiltered(stream), highlight=False, markup=False, emoji=False)
        self._live = Live(console=self._console, auto_refresh=False, redirect_stdout=True, redirect_stderr=True)
        self._status = UiState()
        self._drawn_at = float("-inf")
        self._stale = False
        self._rerouted: list[tuple[logging.StreamHandler[Any], Any]] = []
        self._started = False

    def show(self, event: Event, now: float) -> None:
        if not self._started:
            self._start()
        before = self._status
        self._status = apply_event(self._status, event, now)
        self._stale = True
        if isinstance(event, Check):
            if self._verbose or not _is_routine(event):
                self._print(f"{printable(event.name):<{LABEL - 1}} {_first_line(event)}", indent=LABEL)
        elif isinstance(event, Ready):
            if not event.invite:  # the panel has the short command that makes an invitation
                self._console.print(Text(f"\n{join_block(event)}"), soft_wrap=True)
        elif isinstance(event, Complete):
            self._console.print(Text(f"\n{ending_block(event)}"), soft_wrap=True)
        elif isinstance(event, Warning) and not event.is_over and event.text not in before.warnings:
            self._print(f"{time.strftime('%H:%M'):<{LABEL}}{printable(event.text)}", "yellow", indent=LABEL)
        elif isinstance(event, Progress):
            if before.progress is None:
                self._print(loss_explained(self._status), "dim")
            for line in arrival_lines(before.progress, event):
                self._print(f"{time.strftime('%H:%M'):<{LABEL}}{line}", "green")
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
        before = unfiltered(sys.stdout), unfiltered(sys.stderr)
        self._live.start()
        self._console.show_cursor(True)  # rich hides it, and it would stay hidden after a kill
        for handler in _stream_handlers():
            if unfiltered(handler.stream) in before:  # they have the real stream, which rich has replaced
                self._rerouted.append((handler, handler.stream))
                handler.setStream(sys.stderr)

    def _print(self, text: str, style: str = "", *, indent: int = 0) -> None:
        line = Text(wrap_words(runnable(text), self._console.width - 1, indent=" " * indent), style)
        line.stylize(style or "cyan", 0, indent)
        self._console.print(line, soft_wrap=True)

    def _draw(self) -> None:
        self._drawn_at = time.monotonic()
        self._stale = False
        self._live.update(panel(self._status, self._console.width - MARGIN, verbose=self._verbose), refresh=True)


def _is_routine(check: Check) -> bool:
    return check.name in ROUTINE_CHECKS and check.text.startswith(ROUTINE_CHECKS[check.name])


def _first_line(check: Check) -> str:
    return printable(check.text.partition("\n")[0])


def panel(status: UiState, width: int, *, verbose: bool = False) -> RenderableType:
    """Build the panel, `width` columns wide. It first says when the run is done, whether the model is getting better,
    and who is online. Text from other peers goes in as `Text`, never as markup."""
    is_held_up = status.activity.state in ("waiting", "paused") and status.complete is None
    style = "bold yellow" if is_held_up else "bold"
    parts: list[RenderableType] = [Text(fold_fields(headline(status), width - FRAME), style)]
    rows = Table.grid()
    rows.add_column(width=LABEL, style="cyan")
    rows.add_column(overflow="fold")
    for label, text in _panel_rows(status, verbose=verbose):
        rows.add_row(label, Text(fold_fields(text, width - FRAME - LABEL), "yellow" if label == "warning" else ""))
    ready = status.ready
    title = printable(f"{ready.model or 'swarm'}  {ready.run_id}") if ready else "swarm"
    keys = "Ctrl+C stops this peer"
    if status.activity.state == "leaving":
        keys = "Ctrl+C again stops at once" if any(check.name == "saved" for check in status.checks) else ""
    if status.left is not None:
        keys = "the same command resumes the run" if status.left == TOLD_TO_STOP and not status.complete else ""
    return Panel(Group(*parts, rows), title=Text(title), subtitle=Text(keys) if keys else None, width=width)


def _panel_rows(status: UiState, *, verbose: bool) -> Iterator[tuple[str, str]]:
    yield from answer_rows(status, verbose=verbose)
    for _, warning in status.warned:
        if warning.topic:  # a problem that lasts; its advice is printed above the panel
            yield "warning", textwrap.shorten(printable(warning.text).partition(". ")[0], MAX_WARNING_CHARS)
    if status.progress is not None:
        figures = [*reward_fields(status.progress), training_line(status)]
        yield from (("training", line) for line in (detail_lines(status) if verbose else ["  ".join(figures)]))
    if status.left is not None:
        return
    if status.ready is not None and status.ready.invite and status.ready.can_invite and not status.complete:
        yield "invite", printable(status.ready.invite)
    yield from (("page", check.text.partition(" ")[0]) for check in status.checks if check.name == "page")


def _stream_handlers() -> Iterator[logging.StreamHandler[Any]]:
    loggers = [logging.getLogger(), *map(logging.getLogger, list(logging.root.manager.loggerDict))]
    for handler in {handler for logger in loggers for handler in logger.handlers}:
        if isinstance(handler, logging.StreamHandler) and not isinstance(handler, logging.FileHandler):
            yield handler

"""A peer's events as a tqdm progress bar, in a terminal or a notebook."""

from __future__ import annotations

import math
import sys
from typing import Any

from tqdm.auto import tqdm

from swarm.events import Activity, Check, Complete, Event, Progress, Validation, Warning
from swarm.units import printable


class ProgressBar:
    """A listener for events. The bar appears with the first progress."""

    def __init__(self) -> None:
        self._bar: Any = None
        self._held_out = ""

    def __call__(self, event: Event) -> None:
        if isinstance(event, Check):
            tqdm.write(printable(f"{event.name}: {event.text}".partition("\n")[0]), file=sys.stderr)
        elif isinstance(event, Warning) and not event.is_over:
            tqdm.write(printable(f"warning: {event.text}"), file=sys.stderr)
        elif isinstance(event, Activity) and event.state in ("paused", "waiting"):
            tqdm.write(printable(f"{event.state} {event.text}"), file=sys.stderr)
        elif isinstance(event, Validation):
            self._held_out = printable(f", held out {event.score[0]} {event.score[1]:.3f} {event.verdict}".rstrip())
        elif isinstance(event, Complete):
            tqdm.write("\n".join(map(printable, event.summary)), file=sys.stderr)
        elif isinstance(event, Progress):
            self._show(event)

    def close(self) -> None:
        if self._bar is not None:
            self._bar.close()
            self._bar = None

    def _show(self, now: Progress) -> None:
        tokens = min(now.swarm_tokens, now.total_tokens)
        if self._bar is None:
            layout = "{percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt} tokens [{remaining}{postfix}]"
            self._bar = tqdm(total=now.total_tokens, initial=tokens, unit_scale=True, bar_format=layout)
        self._bar.total = now.total_tokens  # the owner can change it
        loss = f"loss {now.loss:.3f}" if math.isfinite(now.loss) else "no loss yet"
        score = loss if now.reward is None else f"reward {now.reward:.3f}"
        self._bar.set_postfix_str(f"peers {now.peers}, {score}{self._held_out}", refresh=False)
        self._bar.update(tokens - self._bar.n)

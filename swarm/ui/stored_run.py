"""What a run's folder says about its progress, for `swarm runs` and for `swarm status` when no peer is running."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarm.config import RunConfig
from swarm.events import Activity, Complete
from swarm.host.home import Home
from swarm.host.program import start_words
from swarm.host.saved_run import saved_run
from swarm.ui.blocks import ending_block
from swarm.ui.dashboard import Dashboard
from swarm.ui.journal import last_ending, last_progress

_ACTS_ON_RUN = re.compile("swarm (export|peer --stay)")


@dataclass(frozen=True)
class StoredProgress:
    tokens: int
    total_tokens: int
    ending: Complete | None
    """The summary of a complete run"""

    @property
    def percent(self) -> int:
        return 100 if self.ending else min(100, 100 * self.tokens // self.total_tokens)


def checkpoint_tokens(folder: Path) -> int:
    """Tokens in the newest checkpoint in a run's folder; 0 if it has none."""
    for manifest in sorted(folder.glob("checkpoints/[0-9]*/manifest.json"), reverse=True):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            return max(int(fragment["tokens"]) for fragment in json.loads(manifest.read_bytes())["fragments"])
    return 0


def stored_progress(run: RunConfig, home: Home) -> StoredProgress:
    folder = home.run_folder(run.run_id, make=False)
    tokens, progress, ending = checkpoint_tokens(folder), last_progress(folder), last_ending(folder)
    total = (progress and progress.total_tokens) or run.train.total_tokens  # the owner may have changed it
    if ending is None and tokens >= total:  # the journal is missing, or the peer was killed before its summary
        from swarm.ui.ending import home_option  # imports pydantic, which --help should not wait for

        export = f"{start_words('export')} {run.name}-model{home_option(home)}"
        steps = {"export it": export} if run.loop is None else {"load it": "run the training script again"}
        ending = Complete([f"The run {run.run_id} is complete: {tokens:,} tokens."], steps)
    if ending is not None and run.run_id != home.last_run_id:  # the stored commands would act on another run
        steps = {
            purpose: f"{command} --run-id {run.run_id}" if _ACTS_ON_RUN.search(command) else command
            for purpose, command in ending.next_steps.items()
        }
        ending = dataclasses.replace(ending, next_steps=steps)
    return StoredProgress(tokens, total, ending)


def stored_status(home: Home, run_id: str | None = None) -> dict[str, Any]:
    """The status of a run whose peer has ended, in the form of a running peer's. Raises SwarmError."""
    run = saved_run(home, run_id)
    folder, dashboard = home.run_folder(run.run_id), Dashboard()
    stored = stored_progress(run, home)
    dashboard.recall(folder)
    if (progress := dashboard.state.progress) is not None:  # work that is in no checkpoint has to be repeated
        dashboard(dataclasses.replace(progress, trained_tokens=stored.tokens, swarm_tokens=stored.tokens))
    dashboard(stored.ending or Activity("stopped"))
    lines = ending_block(stored.ending).splitlines() if stored.ending else dashboard.lines()
    return {**dashboard.document(), "lines": lines, "pid": None, "pause": "", "limits": {}}

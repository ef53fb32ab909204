"""What a run's folder says about its progress, for `swarm runs` and for `swarm status` when no peer is running."""

import dataclasses
import re
from typing import Any

from swarm.config import RunConfig
from swarm.events import Activity, Complete
from swarm.home.home import Home
from swarm.home.run_store import StoredProgress
from swarm.home.saved_run import saved_run
from swarm.host.program import start_words
from swarm.store.models import stored_progress
from swarm.ui.blocks import ending_block
from swarm.ui.dashboard import Dashboard
from swarm.ui.journal import last_ending
lazy from swarm.ui.ending import home_option

_ACTS_ON_RUN = re.compile("swarm (export|peer --stay)")


def stored_ending(run: RunConfig, home: Home, progress: StoredProgress) -> Complete | None:
    """The summary of a complete run, and None for any other."""
    if not progress.is_complete:
        return None
    ending = last_ending(home.run_store(run.run_id, make=False))
    if ending is None:  # the journal is missing, or the peer was not running at the end
        export = f"{start_words('export')} {run.name}-model{home_option(home)}"
        steps = {"export it": export} if run.loop is None else {"load it": "run the training script again"}
        ending = Complete([f"The run {run.run_id} is complete: {progress.tokens:,} tokens."], steps)
    if run.run_id != home.last_run_id:  # the stored commands would act on another run
        steps = {
            purpose: f"{command} --run-id {run.run_id}" if _ACTS_ON_RUN.search(command) else command
            for purpose, command in ending.next_steps.items()
        }
        ending = dataclasses.replace(ending, next_steps=steps)
    return ending


def stored_status(home: Home, run_id: str | None = None) -> dict[str, Any]:
    """The status of a run whose peer has ended, in the form of a running peer's. Raises SwarmError."""
    run = saved_run(home, run_id)
    stored = stored_progress(home.run_store(run.run_id), run, is_quick=True)
    ending = stored_ending(run, home, stored)
    dashboard = Dashboard()
    dashboard.recall(home, run.run_id)
    dashboard(ending or Activity("stopped"))
    lines = ending_block(ending).splitlines() if ending else dashboard.lines()
    return {**dashboard.document(), "lines": lines, "pid": None, "pause": "", "limits": {}}

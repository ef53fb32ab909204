"""Tells the owner what the model loses if a member with a text of their own is removed."""

import contextlib
import shlex
import textwrap

from swarm.averaging.decisions.finality import total_tokens
from swarm.checkpoint.amendment_file import kept_versions, load_amendment
from swarm.config import RunConfig
from swarm.errors import SwarmError, one_line
from swarm.home.control_socket import ask_peer, status_in_run
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.host.program import print_wrapped
from swarm.peer.run_survey import RunSurvey
from swarm.private_data.text_limits import WIDTH
from swarm.store.model_bundle import export_command, keep_checkpoint
from swarm.units import printable


def state_removal_cost(home: Home, run: RunConfig, member: str, survey: RunSurvey, *, keeps_model: bool = True) -> None:
    """Print the cost of removing the peer `member`, if there is one, and keep the model that still knows its text.
    Nothing here may prevent a removal, so damaged files and a full disk are no errors."""
    store = home.run_store(run.run_id)
    cost = ""
    with contextlib.suppress(SwarmError, OSError):
        cost = _describe_cost(store, run, member, survey)
    if not cost:
        return
    print(textwrap.fill(cost, WIDTH, break_on_hyphens=False), flush=True)
    try:
        if keeps_model:
            _keep_model(home, store, run)
    except (SwarmError, OSError) as error:
        reason = error.summary if isinstance(error, SwarmError) else one_line(error)
        print_wrapped(f"warning: no copy of the present model is kept: {reason}")


def _describe_cost(store: RunStore, run: RunConfig, member: str, survey: RunSurvey) -> str:
    amendment = load_amendment(store)
    if amendment is None or amendment.changes.is_stopped:
        return ""
    text = next((text for text in amendment.texts if text.holder == member and text.share), None)
    left = total_tokens(run, amendment.changes) - survey.furthest_tokens(store, run)
    if text is None or left <= 0:
        return ""
    name = printable(text.name)
    return (
        f"The text of {name} leaves the run with this peer, unless another one has the same rows. It misses its last "
        f"{text.share * left:,.0f} tokens of training, and the model can forget almost all that only this text has "
        f"taught it. To bring it back from another computer: swarm invite {shlex.quote(name)}"
    )


def _keep_model(home: Home, store: RunStore, run: RunConfig) -> None:
    if status_in_run(home.path, run.run_id):
        ask_peer(home.path, "checkpoint")
    for newest in kept_versions(store, run)[-1:]:
        path = keep_checkpoint(store, newest.path)
        print(f"The model after {newest.tokens:,} tokens is kept: {export_command(path)}")

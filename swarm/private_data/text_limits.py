"""What `swarm run texts` and `swarm run without` show and change."""

import textwrap
from collections.abc import Mapping, Sequence

from swarm.averaging.state.control import RunText
from swarm.config import RunConfig
from swarm.config.texts import balances_texts
from swarm.errors import ConfigError
from swarm.private_data.plan import TextPlan, replan
from swarm.private_data.states import TextState
from swarm.units import printable

ID_CHARS, WIDTH = 6, 79


def describe_texts(run: RunConfig, texts: Sequence[RunText], states: Mapping[str, str] = {}) -> str:
    """A table of the texts, with their `states` by holder. Raises ConfigError for a run that lists none."""
    _check_lists_texts(run)
    rows = [
        f"{printable(text.label):<20} {text.holder[-ID_CHARS:]:<6} {text.tokens:>14,} {text.counted_tokens:>14,}"
        f" {text.share:>6.0%}"
        for text in texts
    ]
    header = f"{'text of':<20} {'id':<6} {'tokens':>14} {'counted':>14} {'share':>6}"
    for text in texts:
        if (state := states.get(text.holder, TextState.READ.value)) != TextState.READ.value:
            rows.append(f"The text of {printable(text.label)} is {state}")
    return "\n".join([header, *rows]) if rows else "No member has declared a text"


def limit_text(run: RunConfig, before: TextPlan, member: str, limit: int, *, tokens: int) -> tuple[TextPlan, str]:
    """The plan in which this member's text counts with at most `limit` tokens, and a description with the cost.
    `tokens`: the run's progress. Raises ConfigError."""
    _check_lists_texts(run)
    found = [text for text in before.texts if not text.is_shared and member in (text.name, text.holder[-ID_CHARS:])]
    if len(found) != 1:
        what = f"{'several members have' if found else 'no member with a text has'} the name {member!r}"
        raise ConfigError(what, do="give a name or an id that `swarm run texts` lists")
    [old] = found
    texts = [text.model_copy(update={"limit": limit}) if text is old else text for text in before.texts]
    if not any(text.counted_tokens for text in texts):
        raise ConfigError("the run would have no text left", do="to end it: swarm run stop")
    if tokens >= before.total_tokens and min(limit, old.tokens) <= old.counted_tokens:
        raise ConfigError("the run is complete", why="a limit cannot remove what the model has learned")
    plan = replan(run, before, texts, tokens=tokens)
    description = describe_texts(run, plan.texts)
    if old.share and not limit:
        cost = (
            f"The text of {printable(old.name)} misses its last {old.share * (before.total_tokens - tokens):,.0f} "
            f"tokens of training. During the other texts' {plan.total_tokens - tokens:,} tokens, the model can forget "
            "almost all that only this text has taught it. To keep the present model, export it now. To take the text "
            f"back: {take_back_command(old)}"
        )
        description += "\n" + textwrap.fill(cost, WIDTH, break_on_hyphens=False)
    return plan, description


def take_back_command(text: RunText) -> str:
    """The command that undoes `swarm run without`."""
    return f"swarm run texts {text.holder[-ID_CHARS:]} --limit {text.tokens}"


def _check_lists_texts(run: RunConfig) -> None:
    if not balances_texts(run):
        raise ConfigError(
            f"{run.run_id} does not list its members' texts",
            why="only private, adaptive runs on files do",
            do="start a new run with swarm start",
        )

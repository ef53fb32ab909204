"""The summary of a completed run: its scorecard and the next steps."""

import contextlib
import json
import shlex
from collections.abc import Sequence

from swarm.checkpoint.scores.validation_record import ValidationRecord, change_of, is_baseline, read_validations
from swarm.config import RunConfig
from swarm.errors import HomeError
from swarm.events import Complete
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.host.libraries.installation import hf_command
from swarm.host.program import default_home, start_words
from swarm.host.system import shell_word
from swarm.ui.status import member_line, validation_line
from swarm.units import format_time_left
lazy from swarm.checkpoint.amendment_file import load_amendment
lazy from swarm.checkpoint.scores.member_scores import read_member_scores
lazy from swarm.checkpoint.scores.scorecard import Scorecard
lazy from swarm.peer.result.result_file import load_result
lazy from swarm.ui.scorecard_text import scorecard_lines

LONGEST_GAP_S = 600.0
"""A longer time between two reports means that the machine was asleep"""


def home_option(home: Home) -> str:
    """What a command needs to find this home folder, with a leading space."""
    return "" if home.path == default_home().expanduser().absolute() else f" --home {shell_word(home.path)}"


def ending_of(
    run: RunConfig,
    home: Home,
    *,
    tokens: int,
    swarm: Sequence[str] = (),
    stays: bool = False,
    notes: Sequence[str] = (),
    scorecard: Scorecard | None = None,
    ollama_options: str | None = "",
) -> Complete:
    """Build the `Complete` event of a run. `swarm`: addresses to fetch the model from, if this peer holds only a part.
    `stays`: it keeps serving. `notes`: further lines of the summary. `ollama_options`: what that export needs, or None
    if it cannot work."""
    summary = [f"The run {run.run_id} is complete: {tokens:,} tokens."]
    out = f"{run.name}-model"
    where = home_option(home)
    source = f" --initial-peers {shlex.join(swarm)}" if swarm else where
    record = read_validations(home.run_store(run.run_id))
    if record is not None and not (scorecard and scorecard.scores):
        summary += held_out_summary(record)
    if scorecard is not None:
        summary += scorecard_lines(scorecard)
        if len(scorecard.contributors) > 1 and not _has_several_texts(home.run_store(run.run_id)):
            summary += time_saved_lines(home.run_store(run.run_id), tokens=tokens, fragments=run.fragments)
    result = load_result(home.run_store(run.run_id), run)
    chosen_tokens = min(tip.tokens for tip in result.best) if result is not None and result.best else tokens
    summary += _member_summary(home.run_store(run.run_id), record, chosen_tokens)
    has_best = bool(result.best) if result is not None else record is not None and record.prefers_best
    if has_best and not swarm:
        summary.append("Later weights did worse, so the command below exports the best checkpoint.")
        source += " --best"
    steps = {
        "export it": f"{start_words('export')} {out}{source}",
        "try it": f"{start_words('chat')} {out}",
        "serve it": f"{start_words('serve')} {out}",
        "in Ollama": f"{start_words('export')} --ollama {out}{ollama_options}{source}",
        "share it": f"{hf_command()} upload --private {out} {out}",
        "train on": f"{start_words('start')} {out} FOLDER{where}",
    }
    if run.model.from_scratch:  # a small model has much to learn, and adapters would save little memory
        steps["train on"] += " --full"
        steps["extend it"] = f"{start_words('run')} set --total-tokens {2 * tokens}{where}"
    if ollama_options is None:
        del steps["in Ollama"]
    verdict = scorecard.verdict if scorecard is not None else ""
    if verdict == "worse" or (not verdict and _has_got_worse(record, tokens)):
        summary.append("The original model is better, so keep using it. A plain export refuses this one.")
        steps = {"anyway": steps["export it"] + ("" if source.endswith(" --best") else " --newest")}
    elif scorecard.degeneration if scorecard and verdict else record and record.degeneration_at(chosen_tokens):
        summary.append("Its answers have degenerated, so keep using the original. This model replaces no export.")
        steps = {"anyway": steps["export it"].removesuffix(" --best")}
    if swarm:
        summary.append("This peer holds a part of the model. An export needs a running peer for each part.")
        steps = steps if stays else {"offer it": f"{start_words('peer')} --stay{where}", **steps}
    summary += notes
    summary.append("The model can repeat its training text; its card names files and peers.")
    return Complete(summary, steps, None if scorecard is None else scorecard.model_dump())


def _has_got_worse(record: ValidationRecord | None, tokens: int) -> bool:
    if record is None or not is_baseline(record.first, tokens):
        return False
    return change_of(record.first, record.best if record.prefers_best else record.newest) == "worse"


def _has_several_texts(store: RunStore) -> bool:
    """No peer could have trained such a run alone, and each was slowed to the pace of the others."""
    try:
        return (amendment := load_amendment(store)) is not None and len(amendment.texts) > 1
    except HomeError:
        return False


def _member_summary(store: RunStore, record: ValidationRecord | None, tokens: int) -> list[str]:
    """For each other text, the totals that were measured closest to these `tokens`."""
    lines = [
        f"  {member_line(member.name, min(member.results, key=lambda one: abs(one.swarm_tokens - tokens)))}"
        for member in read_member_scores(store).values()
        if member.curve and not (record and member.has_text_of(record))
    ]
    return lines and ["On each member's own held-out rows:", *lines]


def held_out_summary(record: ValidationRecord) -> list[str]:
    """Summarize the validations of a peer without a scorecard: the first result, the last one, and the best one if it
    is clearly better."""
    first = record.first
    chosen = record.best if record.prefers_best else record.newest
    is_supervised = chosen.reward is None and not chosen.ranks_pairs
    size = f" ({chosen.targets:,} tokens)" if chosen.targets and is_supervised else ""
    lines = [f"On held-out text{size}:"]
    for at, result in {one.swarm_tokens: one for one in (first, chosen, record.newest)}.items():
        mark = " (the best)" if record.prefers_best and at == chosen.swarm_tokens else ""
        lines.append(f"  {f'after {at:,} tokens' if at else 'at the start':<28}{validation_line(result)}{mark}")
    if _has_got_worse(record, record.newest.swarm_tokens):
        lines.append("Training has made the model worse. Try a lower learning rate, or more text.")
    return lines


def time_saved_lines(store: RunStore, *, tokens: int, fragments: int) -> list[str]:
    """Estimates the training time that other peers have saved this machine, from its journal. Empty if this peer has
    never trained the whole model, so that its speed is unknown."""
    own_tokens = 0
    seconds = 0.0
    before = None
    is_training = False
    with contextlib.suppress(OSError), store.events.path.open("rb") as lines:
        for line in lines:
            with contextlib.suppress(ValueError, TypeError, KeyError):
                event = json.loads(line)
                if event["event"] == "activity":
                    is_training = event["state"] == "training"
                elif event["event"] == "progress" and len(event["fragments"]) == fragments:
                    if before is not None and event["tokens"] >= before["tokens"]:  # a restart counts from zero
                        own_tokens += event["tokens"] - before["tokens"]
                        gap_s = event["time"] - before["time"]
                        seconds += gap_s if is_training and 0 < gap_s < LONGEST_GAP_S else 0
                    before = event
    if not (seconds and 0 < own_tokens < tokens):
        return []
    alone_s = seconds * tokens / own_tokens
    saved = format_time_left(alone_s - seconds)
    alone = format_time_left(alone_s)
    return [f"Friends saved about {saved} of the {alone} that this machine would train alone."]

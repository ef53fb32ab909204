"""The state that the views show, computed from the events so far.

`apply_event` is pure, so that a journal can be replayed into any view (an idea of exo and Psyche). `status_line` always
has its fields in the same order.
"""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from swarm.checkpoint.scores.validation_record import change_of, extend_curve
from swarm.events import (
    FORGETTING_TOPIC,
    HANDOVER,
    Activity,
    Check,
    Complete,
    Event,
    Left,
    MemberScore,
    Operations,
    Progress,
    Ready,
    Round,
    Validation,
    Warning,
)
from swarm.host.operations import texts_of
from swarm.host.program import runnable
from swarm.units import format_bytes, format_count, format_time_left, printable
lazy from swarm.checkpoint.scores.scorecard import Scorecard
lazy from swarm.ui.scorecard_text import verdict_line

KEPT_ROUNDS = 8
KEPT_WARNINGS = 4
SHOWN_MEMBERS = 4
COUNTED_ROUNDS = 20
WARNING_SHOWN_S = 600.0
"""How long a warning without a topic, which reports a past event, stays visible"""
LOSS_EXPLAINED = "The loss is the model's error in predicting the next token. Lower is better."
DPO_EXPLAINED = "The loss starts at 0.693, and falls as the model prefers the chosen answers."
REWARD_EXPLAINED = "The reward should rise. No signal: prompts whose answers got equal rewards."


@dataclass(frozen=True)
class UiState:
    checks: tuple[Check, ...] = ()
    """The newest check of each name, in the order in which the names first came"""
    ready: Ready | None = None
    progress: Progress | None = None
    rounds: tuple[Round, ...] = ()
    """The last few, oldest first"""
    version: int = 0
    """The highest version seen of any fragment"""
    warned: tuple[tuple[float, Warning], ...] = ()
    """The most recent unresolved warnings with their times, oldest first"""
    activity: Activity = field(default_factory=lambda: Activity("starting"))
    operations: Operations = field(default_factory=lambda: Operations([]))
    validations: tuple[Validation, ...] = ()
    """The curve of the held-out loss"""
    members: tuple[MemberScore, ...] = ()
    """The newest score of each member"""
    counted: tuple[float, ...] = ()
    """`Round.counted` of the last rounds to which this peer contributed"""
    complete: Complete | None = None
    left: str | None = None
    """Why this peer left"""

    @property
    def warnings(self) -> tuple[str, ...]:
        return tuple(warning.text for _, warning in self.warned)

    @property
    def counted_share(self) -> float | None:
        """How much of this peer's recent contributions went into the model, from 0 to 1; None before the first."""
        return sum(self.counted) / len(self.counted) if self.counted else None


def apply_event(status: UiState, event: Event, now: float = 0.0) -> UiState:
    """The state after `event`, which happened at `now`. Unknown events change nothing."""
    if isinstance(event, Check):
        known = {check.name: check for check in status.checks}
        return replace(status, checks=tuple({**known, event.name: event}.values()))
    if isinstance(event, Ready):
        return replace(status, ready=event)
    if isinstance(event, Progress):
        warned = tuple((at, one) for at, one in status.warned if one.topic or now - at < WARNING_SHOWN_S)
        return replace(status, progress=event, warned=warned, version=max([status.version, *event.versions]))
    if isinstance(event, Round):
        rounds = (*status.rounds, event)[-KEPT_ROUNDS:]
        counted = status.counted
        if event.counted is not None and math.isfinite(event.counted):
            counted = (*counted, min(1.0, max(0.0, event.counted)))[-COUNTED_ROUNDS:]
        return replace(status, rounds=rounds, counted=counted, version=max(status.version, event.version))
    if isinstance(event, Warning):
        others = tuple((at, one) for at, one in status.warned if (one.topic or one.text) != (event.topic or event.text))
        return replace(status, warned=others if event.is_over else (*others, (now, event))[-KEPT_WARNINGS:])
    if isinstance(event, Activity):
        return replace(status, activity=event)
    if isinstance(event, Operations):
        return replace(status, operations=event)
    if isinstance(event, Validation):
        return replace(status, validations=extend_curve(status.validations, event))
    if isinstance(event, MemberScore):
        return replace(status, members=tuple({one.peer_id: one for one in (*status.members, event)}.values()))
    if isinstance(event, Complete):
        has_final_loss = bool(event.result and event.result.get("general_loss"))
        warned = tuple((at, one) for at, one in status.warned if not (has_final_loss and one.topic == FORGETTING_TOPIC))
        return replace(status, complete=event, activity=Activity("complete"), warned=warned)
    if isinstance(event, Left):
        return replace(status, left=event.reason)
    return status


def headline(status: UiState) -> str:
    """The peer's state and progress, such as `training  34 % done  about 12 min left`."""
    if status.left is not None:
        return f"left: {printable(status.left)}"
    if status.complete is not None:  # the last progress may be from before an early stop
        return activity_line(status.activity)
    return "  ".join([activity_line(status.activity), *outlook_fields(status)])


def trend_of(results: Sequence[Validation]) -> str:
    """The verdict on the newest held-out result against the original model; empty without the scores of both."""
    if len(results) < 2:
        return ""
    first = results[0]
    newest = results[-1]
    return printable(newest.verdict) or ("" if first.swarm_tokens else change_of(first, newest))


def score_fields(results: Sequence[Validation], complete: Complete | None = None) -> list[str]:
    """The first and the newest held-out result, such as `better`, `loss 6.052 -> 0.476`. For a complete run,
    the deciding score and the loss of its scorecard."""
    if complete is not None and complete.result and complete.result.get("scores"):
        card = Scorecard.model_validate(complete.result)
        verdict = verdict_line(card)
        losses = [f"loss {one.after:.3f}" for one in card.scores if one.name == "loss"]
        return [verdict] if verdict.startswith("loss") else [verdict, *losses]
    if len(results) < 2:
        return [f"{validation_line(one)}{'' if one.swarm_tokens else ' at the start'}" for one in results]
    first = results[0]
    newest = results[-1]
    trend = trend_of(results) or f"since {format_count(first.swarm_tokens)} tokens"
    fields = [trend, f"{newest.score[0]} {first.score[1]:.3f} -> {newest.score[1]:.3f}"]
    if newest.bits_per_byte is not None:
        fields.append(f"{newest.bits_per_byte:.3f} bits per byte")
    scored = [one for one in results[1:] if one.questions]  # some validations skip the answers
    return fields + [f"{first.right} -> {right_line(one)}" for one in scored[-1:]]


def helpers_line(now: Progress) -> str:
    """List who is online, as in `you, ada and 12 more`."""
    names = ["you", *map(printable, now.names)]
    more = now.peers - 1 - len(now.names)
    return "only you" if now.peers == 1 else ", ".join(names) + (f" and {more:,} more" if more > 0 else "")


def arrival_lines(before: Progress | None, now: Progress) -> list[str]:
    """Who has joined or left. Nothing in a swarm that is too large for all names to be known."""
    if before is None or any(len(one.names) < one.peers - 1 for one in (before, now)):
        return []
    return [
        *(f"{printable(name)} has joined" for name in now.names if name not in before.names),
        *(f"{printable(name)} has left" for name in before.names if name not in now.names),
    ]


def answer_rows(status: UiState, *, verbose: bool = False) -> list[tuple[str, str]]:
    """What takes long, whether the model is getting better, who is online and who holds what, as (label, text).
    Without `verbose`, the stages are listed only if the model is split."""
    score = "  ".join(score_fields(status.validations, status.complete))
    is_there = status.left is None and status.activity.state not in ("paused", "stopped", "complete")
    helpers = helpers_line(status.progress) if status.progress is not None and is_there else ""
    members = [("member", one.text) for one in status.members[:SHOWN_MEMBERS] if status.complete is None]
    busy = [("busy", printable(text)) for text in texts_of(status.operations.running) if status.left is None]
    rows = [*busy, ("held out", score), *members, ("online", helpers), (HANDOVER, handover_line(status))]
    if status.progress is not None and is_there and (verbose or len(status.progress.stages) > 1):
        rows.append(("stages", "  ".join(map(printable, status.progress.stages))))
    return [(label, text) for label, text in rows if text]


def handover_line(status: UiState) -> str:
    """Who has the newest model, and who trains next. It is empty unless somebody has hours."""
    texts = [printable(check.text) for check in status.checks if check.name == HANDOVER]
    return texts[0] if texts and status.left is None and status.complete is None else ""


def activity_line(activity: Activity) -> str:
    return runnable(printable(f"{activity.state} {activity.text}".strip()))


def outlook_fields(status: UiState) -> list[str]:
    now = status.progress
    if now is None or not now.total_tokens:
        return []
    left = [f"about {format_time_left(now.seconds_left)} left"] if now.seconds_left else []
    return [f"{min(100, 100 * now.swarm_tokens // now.total_tokens)} % done", *left, *filter(None, [now.phase])]


def validation_line(result: Validation) -> str:
    name, value = result.score
    if result.bits_per_byte is not None:
        return f"{name} {value:.3f}, {result.bits_per_byte:.3f} bits per byte"
    return f"{name} {value:.3f}" + (f", {right_line(result)}" if result.questions else "")


def member_line(name: str, result: Validation) -> str:
    return f"{printable(name)}: {validation_line(result)} at {format_count(result.swarm_tokens)} tokens"


def right_line(result: Validation) -> str:
    counted = "pairs improved" if result.ranks_pairs else "answers right"
    return f"{result.right} of {result.questions} {counted}" if result.questions else ""


def sample_lines(result: Validation) -> list[str]:
    """One line for each sample answer that has a reward."""

    def short(text: str, chars: int) -> str:
        return printable(" ".join(text.split()), max_chars=chars)

    return [
        f"  reward {printable(one['reward'])}  {short(one['prompt'], 30)} -> {short(one['text'], 24)}"
        for one in result.samples
        if "reward" in one
    ]


def reward_fields(now: Progress) -> list[str]:
    if now.answer_tokens is None or now.no_signal is None:
        return []
    reward = "none" if now.reward is None else f"{now.reward:.3f}"
    return [f"reward {reward}", f"answer length {now.answer_tokens:.1f}", f"no signal {100 * now.no_signal:.0f} %"]


def loss_explained(status: UiState) -> str:
    if status.progress is not None and reward_fields(status.progress):
        return REWARD_EXPLAINED
    return DPO_EXPLAINED if any("(DPO)" in check.text for check in status.checks) else LOSS_EXPLAINED


def age_of(result: Validation, wall_time: float | None = None) -> str:
    """The age of a result, such as `3 min ago`; empty if it is not known. `wall_time`: seconds since 1970 (default:
    now)."""
    if not result.weights_time:
        return ""
    seconds = (time.time() if wall_time is None else wall_time) - result.weights_time
    return "just now" if seconds < 5 else f"{format_time_left(seconds)} ago"


def counted_fields(status: UiState) -> list[str]:
    share = status.counted_share
    return [] if share is None else [f"counted {100 * share:.0f} %"]


def held_out_lines(status: UiState, wall_time: float | None = None) -> list[str]:
    """The newest result with its age, and the first one."""
    if not status.validations:
        return []
    first = status.validations[0]
    newest = status.validations[-1]

    def position(result: Validation) -> str:
        return f"at {format_count(result.swarm_tokens)} tokens" if result.swarm_tokens else "at the start"

    when = ", ".join(filter(None, [position(newest), age_of(newest, wall_time)]))
    before = [] if first is newest else [f"held out {position(first)}: {validation_line(first)}"]
    return [f"held out {when}: {validation_line(newest)}", *before]


def training_line(status: UiState) -> str:
    now = status.progress
    if now is None:
        return ""
    return f"loss {now.loss:.3f}  {format_count(now.tokens_per_s)} tok/s  peers {now.peers}  round {status.version}"


def detail_lines(status: UiState, wall_time: float | None = None) -> list[str]:
    """The figures of a panel, as fields with two spaces between them. `wall_time`: as in `age_of`."""
    now = status.progress
    lines = list[str]()
    if now is not None:
        lines += filter(None, ["  ".join(reward_fields(now))])
        lines += [
            training_line(status),
            f"tokens {format_count(max(now.trained_tokens, now.swarm_tokens))}  "
            f"averaged {format_count(now.swarm_tokens)}  mine {format_count(now.tokens)}"
            + "".join(f"  {one}" for one in counted_fields(status)),
            f"up {format_bytes(now.bytes_sent)}  down {format_bytes(now.bytes_received)}"
            + (f"  about {format_bytes(now.daily_bytes)} a day" if now.daily_bytes and now.peers > 1 else "")
            + (f"  memory {format_bytes(now.memory_bytes)}" if now.memory_bytes else ""),
        ]
    return lines + held_out_lines(status, wall_time)


def fold_fields(line: str, width: int) -> str:
    """Break a line of fields with two spaces between them, but never within a field."""
    lines = [""]
    for one in line.split("  "):
        longer = f"{lines[-1]}  {one}" if lines[-1] else one
        if len(longer) > width and lines[-1]:
            lines.append(one)
        else:
            lines[-1] = longer
    return "\n".join(lines)


def status_line(status: UiState, wall_time: float | None = None) -> str:
    """The status on one line, such as `round 118 loss 3.412 tokens 1.2M (mine 300k) 8.1k tok/s peers 14 up 1.2 MB down
    1.1 MB`. Empty before the first progress. `wall_time`: as in `age_of`."""
    now = status.progress
    if now is None:
        return ""
    held_out = [f"held out {one.score[1]:.3f} {age_of(one, wall_time)}".rstrip() for one in status.validations[-1:]]
    return "  ".join(
        [
            f"round {status.version}",
            f"loss {now.loss:.3f}",
            f"tokens {format_count(now.swarm_tokens)} (mine {format_count(now.tokens)})",
            f"{format_count(now.tokens_per_s)} tok/s",
            f"peers {now.peers}",
            f"up {format_bytes(now.bytes_sent)}",
            f"down {format_bytes(now.bytes_received)}",
            *outlook_fields(status),
            *counted_fields(status),
            *reward_fields(now),
            *held_out,
        ]
    )


def round_line(event: Round) -> str:
    return (
        f"round {event.version} of fragment {event.fragment}  {event.contributors} contributed "
        f"{format_count(event.tokens)} tokens  {event.seconds:.1f} s  up {format_bytes(event.bytes_sent)}  "
        f"down {format_bytes(event.bytes_received)}  {event.digest[:12]}"
        + ("" if event.counted is None else f"  counted {100 * event.counted:.0f} %")
    )

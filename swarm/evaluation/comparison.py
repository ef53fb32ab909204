"""Turns the outcomes of two models in the same exam into a scorecard."""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from swarm.evaluation.exam import Exam, Outcome
from swarm.evaluation.noise import judge
from swarm.evaluation.questions import spread
from swarm.train.storage.scorecard import MAX_SAMPLES, MAX_TEXT_CHARS, ComparedAnswers, ComparedScore, Scorecard

DEGENERATE_SHARE, FEWEST_DEGENERATE = 0.1, 2
"""By how much the answers with a defect must increase for a warning"""
REPEATED_SHARE = 1 / 3
"""Of the pairs of words in a repetitive answer"""


class Taken(NamedTuple):
    exam: Exam
    outcome: Outcome


def compare(before: Taken | None, after: Taken) -> Scorecard:
    """Without `before`, the scorecard has only the scores and answers of `after`."""
    both = [after] if before is None else [before, after]
    scores = [score for score in (_reward_score(both), _pair_score(both), _loss_score(both)) if score is not None]
    warnings = [] if before is None else _degeneration(before, after)
    if not all(map(math.isfinite, after.outcome.losses)):
        warnings.append("the loss is not finite, so the model has diverged")
    return Scorecard(scores=scores, samples=_samples(before, after), warnings=warnings)


def _score(
    name: str, values: Sequence[Sequence[float]], *, is_share: bool, totals: Sequence[float] = (), sign: int = 1
) -> ComparedScore:
    """`values`: of each row, for each model. `totals`: what their sums are divided by; by default the rows."""
    rows = len(values[-1])
    means = [round(sum(one) / total, 4) for one, total in zip(values, totals or [rows] * len(values), strict=True)]
    if len(values) == 1:
        return ComparedScore(name=name, after=means[0], rows=rows, is_share=is_share)
    verdict = judge([sign * (after - before) for before, after in zip(*values, strict=True)], is_binary=is_share)
    verdict = "within noise" if means[0] == means[1] else verdict
    return ComparedScore(name=name, before=means[0], after=means[1], rows=rows, is_share=is_share, verdict=verdict)


def _reward_score(both: list[Taken]) -> ComparedScore | None:
    rows = [row for row in zip(*(one.outcome.rewards for one in both), strict=True) if None not in row]
    is_share = all(value in (0, 1) for row in rows for value in row)
    name = "answers right" if is_share else "reward"
    return _score(name, [*zip(*rows, strict=True)], is_share=is_share) if rows else None


def _pair_score(both: list[Taken]) -> ComparedScore | None:
    """By each model's own likelihood per token. DPO's margin over the original would be 0 for the original."""
    ranks = [[float(chosen < rejected) for chosen, rejected in exam.pair_losses(outcome)] for exam, outcome in both]
    return _score("pairs ranked right", ranks, is_share=True) if ranks[-1] else None


def _loss_score(both: list[Taken]) -> ComparedScore | None:
    """Losses per token cannot be compared between tokenizers."""
    targets = [[row.num_targets for row in exam.references] for exam, _ in both]
    nats = [
        [loss * count for loss, count in zip(one.outcome.losses, counts, strict=False)]
        for one, counts in zip(both, targets, strict=True)
    ]
    if not nats[-1] or not all(math.isfinite(sum(one)) for one in nats):
        return None
    if targets[0] == targets[-1]:
        return _score("loss", nats, is_share=False, totals=[sum(one) for one in targets], sign=-1)
    totals = [max(1, exam.reference_bytes()) for exam, _ in both]
    return _score("loss per byte", nats, is_share=False, totals=totals, sign=-1)


def is_repetitive(text: str) -> bool:
    words = re.findall(r"[^\W_]+", text.casefold())
    pairs = list(zip(words, words[1:], strict=False))
    has_loop = re.search(r"(\S.{0,19}?)\1{7}", text) is not None
    return has_loop or (len(pairs) >= 3 and len(pairs) - len(set(pairs)) >= REPEATED_SHARE * len(pairs))


def _defects(taken: Taken) -> dict[str, list[bool]]:
    """For each defect, which answers have it. The reference shows what is normal."""
    rows = list(zip(taken.exam.asked, taken.outcome.replies, taken.outcome.are_cut, strict=False))
    usual_chars = statistics.median([len(question.reference) for question, _, _ in rows] or [0])
    return {
        "repeat themselves": [is_repetitive(reply) and not is_repetitive(one.reference) for one, reply, _ in rows],
        "do not end": [
            is_cut and len(reply) > 1.5 * max(usual_chars, len(one.reference)) for one, reply, is_cut in rows
        ],
        "are empty": [not reply.strip() for _, reply, _ in rows],
    }


def _degeneration(before: Taken, after: Taken) -> list[str]:
    if not after.exam.questions:  # greedy continuations of plain text repeat themselves in most small models
        return []
    earlier = _defects(before)
    return [
        f"the answers have degenerated: {sum(rows)} of {len(rows)} {defect}, against {sum(earlier[defect])} before"
        for defect, rows in _defects(after).items()
        if sum(rows) - sum(earlier[defect]) >= max(FEWEST_DEGENERATE, DEGENERATE_SHARE * len(rows))
    ]


def _samples(before: Taken | None, after: Taken) -> list[ComparedAnswers]:
    """Evenly spaced rows, not the best ones. If answers have degenerated, the first sample shows that."""
    asked, replies = after.exam.asked, after.outcome.replies
    chosen = spread(range(len(replies)), MAX_SAMPLES)
    if before is not None and _degeneration(before, after):
        had, has = ([any(row) for row in zip(*_defects(one).values(), strict=True)] for one in (before, after))
        chosen = [index for index in range(len(replies)) if has[index] and not had[index]][:1] + chosen
    return [
        ComparedAnswers(
            prompt=asked[index].text[-MAX_TEXT_CHARS:],
            expected=asked[index].reference[:MAX_TEXT_CHARS],
            before=None if before is None else before.outcome.replies[index][:MAX_TEXT_CHARS],
            after=replies[index][:MAX_TEXT_CHARS],
            is_chat="messages" in asked[index].row,
        )
        for index in list(dict.fromkeys(chosen))[:MAX_SAMPLES]
    ]

"""Turns the measurements of two models on the same rows into a scorecard."""

import math
import re
import statistics
from collections.abc import Sequence

from swarm.checkpoint.scores.scorecard import (
    MAX_SAMPLES,
    MAX_TEXT_CHARS,
    ComparedAnswers,
    ComparedScore,
    Scorecard,
)
from swarm.checkpoint.scores.verdict import UNCLEAR, RowScores, describe_degeneration, judge_metric, paired, verdict_of
from swarm.config import RunConfig
from swarm.evaluation.dataset import Subset, spread
from swarm.evaluation.free_text import COPIED_SHARE
from swarm.evaluation.held_out_evaluation import target_bytes
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.metrics import loss_terms, plain_text_bytes, row_scores
from swarm.model.objectives.training_loss import CROSS_ENTROPY, loss_of

OVERLAP = "overlap (chrF)"
REPEATED_SHARE = 1 / 3
"""The share of the pairs of words that are repeated in a repetitive answer"""


def compare(before: Measurement, after: Measurement, subset: Subset, run: RunConfig | None = None) -> Scorecard:
    """The scores on the rows of `subset` that both models have. If `before` has no losses or no answers, those of
    `after` stand alone. With a `run`, `before` is its original model, and the verdict uses the run's own loss."""
    common = before.covered(own := after.covered(subset))
    used = Subset(common.losses or own.losses, common.answers or own.answers)
    old, new = _with_overlap([(before, common), (after, used)])
    rewards = {*old["reward"], *new["reward"]}
    scores = compared_score("answers right" if rewards <= {0, 1, None} else "reward", old, new, "reward")
    scores += compared_score(OVERLAP, old, new, "overlap")
    scores += compared_score("pairs ranked right", old, new, "ranking")
    sequences = [[one.dataset.examples[index].sequences[0] for index in used.losses] for one in (before, after)]
    targets = [[row.num_targets for row in rows] for rows in sequences]
    in_bits = []
    if targets[0] == targets[1]:
        scores += compared_score("loss", old, new, "loss", [*map(sum, targets)])
        if num_bytes := plain_text_bytes(after, used):
            in_bits = compared_score("bits per byte", old, new, "loss", [num_bytes * math.log(2)] * 2)
    else:  # losses per token cannot be compared between tokenizers
        both = zip((before.dataset.tokenizer, after.dataset.tokenizer), sequences, strict=True)
        sizes = [sum(target_bytes(row, tokenizer) for row in rows) for tokenizer, rows in both]
        scores += compared_score("loss per byte", old, new, "loss", sizes)
    if run is not None and (loss := loss_of(run)) != CROSS_ENTROPY and common.losses and targets[0] == targets[1]:
        old = row_scores(before, common, loss, before)
        new = row_scores(after, used, loss, before)
        scores += compared_score(
            f"{run.all_phases()[-1].objective} loss", old, new, "loss", [loss_terms(after, used, loss)] * 2
        )
    defects = [count_defects(one, common.answers) for one in (before, after)]
    warnings = describe_degeneration(defects[0], defects[1], len(common.answers))
    samples = _samples(before, after, used.answers, has_degenerated=bool(warnings))
    verdict = verdict_of(old, new) if any(common) else ""
    if warnings and verdict == UNCLEAR:
        verdict = "worse"
    if not math.isfinite(sum(filter(None, new["loss"]))):
        verdict = "worse"
        warnings.append("the loss is not finite, so the model has diverged")
    warnings += _left_out(after, subset, used)
    return Scorecard(
        scores=scores,
        bits_per_byte=next(iter(in_bits), None),
        samples=samples,
        warnings=warnings,
        verdict=verdict,
    )


def _with_overlap(measured: Sequence[tuple[Measurement, Subset]]) -> list[RowScores]:
    """The scores of the rows of each model. Free text has no exact matches, unless a model often gives them."""
    found = [row_scores(one, rows) | {"overlap": [*map(one.overlap, rows.answers)]} for one, rows in measured]
    pairs = [list(zip(scores["reward"], scores["overlap"], strict=True)) for scores in found]
    matches = [[exact or 0.0 for exact, chrf in rows if chrf is not None] for rows in pairs]
    if not any(one and statistics.fmean(one) >= COPIED_SHARE for one in matches):
        for scores, rows in zip(found, pairs, strict=True):
            scores["reward"] = [exact if chrf is None else None for exact, chrf in rows]
    return found


def compared_score(
    name: str, old: RowScores, new: RowScores, metric: str, totals: Sequence[float] = ()
) -> list[ComparedScore]:
    """Compare two models on one metric, as a list of one score. Empty without finite values. `totals`: what the sums of
    both models are divided by; by default the rows."""
    values = paired(old if old[metric] else new, new, metric)
    rows = len(values[1])
    is_share = not totals and name not in ("reward", OVERLAP)
    means = [round(sum(one) / max(1, total), 4) for one, total in zip(values, totals or (rows, rows), strict=True)]
    if not rows or not all(map(math.isfinite, means)):
        return []
    if not old[metric]:
        return [ComparedScore(name=name, after=means[1], rows=rows, is_share=is_share)]
    verdict = "within noise" if means[0] == means[1] else judge_metric(old, new, metric)
    return [ComparedScore(name=name, before=means[0], after=means[1], rows=rows, is_share=is_share, verdict=verdict)]


def _left_out(measured: Measurement, wanted: Subset, used: Subset) -> list[str]:
    examples = measured.dataset.examples
    unusable = measured.dataset.unusable
    scored, answered = ([index for index in one.answers if examples[index].is_scored] for one in (wanted, used))
    hint = "are left out for lack of time or memory; swarm evaluate --compare measures all"
    counts = [
        (
            unusable,
            measured.dataset.num_rows,
            "rows are left out: they are too long, or the chat template refuses them",
        ),
        (len(wanted.losses) - len(used.losses), len(wanted.losses), f"losses {hint}"),
        (len(scored) - len(answered), len(scored), f"answers {hint}"),
        (sum(measured.answers[i].reward is None for i in answered), len(answered), "answers cannot be scored"),
    ]
    return [f"{count:,} of {total:,} {text}" for count, total, text in counts if count]


def is_repetitive(text: str) -> bool:
    words = re.findall(r"[^\W_]+", text.casefold())
    pairs = list(zip(words, words[1:], strict=False))
    has_loop = re.search(r"(\S.{0,19}?)\1{7}", text) is not None
    return has_loop or (len(pairs) >= 3 and len(pairs) - len(set(pairs)) >= REPEATED_SHARE * len(pairs))


def _defects(measured: Measurement, indices: list[int]) -> dict[str, set[int]]:
    """For each defect, the answers that have it. The reference shows what is normal."""
    examples = measured.dataset.examples
    rows = [(i, examples[i].reference, measured.answers[i]) for i in indices if not examples[i].is_plain_text]
    usual_chars = statistics.median([len(wanted) for _, wanted, _ in rows] or [0])
    return {
        "repeat themselves": {i for i, wanted, one in rows if is_repetitive(one.reply) and not is_repetitive(wanted)},
        "do not end": {
            i for i, wanted, one in rows if one.is_cut and len(one.text) > 1.5 * max(usual_chars, len(wanted))
        },
        "are empty": {i for i, _, one in rows if not one.text.strip()},
    }


def count_defects(measured: Measurement, indices: list[int]) -> dict[str, int]:
    return {defect: len(rows) for defect, rows in _defects(measured, indices).items()}


def _samples(
    before: Measurement, after: Measurement, indices: list[int], *, has_degenerated: bool
) -> list[ComparedAnswers]:
    """Evenly spaced rows, not the best ones. If answers have degenerated, the first sample shows that."""
    examples = after.dataset.examples
    chosen = spread(indices, MAX_SAMPLES)
    if has_degenerated:
        had, has = (set[int]().union(*_defects(one, indices).values()) for one in (before, after))
        chosen = sorted(has - had)[:1] + chosen
    chosen = [index for index in chosen if examples[index].is_quotable]
    old, new = ({i: (a.reply or a.text)[:MAX_TEXT_CHARS] for i, a in one.answers.items()} for one in (before, after))
    return [
        ComparedAnswers(
            prompt=examples[index].text[-MAX_TEXT_CHARS:],
            expected=examples[index].reference[:MAX_TEXT_CHARS],
            before=old.get(index),
            after=new[index],
            is_chat="messages" in examples[index].row,
        )
        for index in list(dict.fromkeys(chosen))[:MAX_SAMPLES]
    ]

"""What a peer has measured of a run's model on its held-out text (evaluation/online/validator.py), and which of two
results is the better one."""

import dataclasses
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from swarm.checkpoint.scores.verdict import (
    CLEAR_LOSS_SHARE,
    LEVEL,
    TOO_FEW_ROWS,
    UNCLEAR,
    PairedTotals,
    describe_degeneration,
    judge_metric,
    paired_totals,
    verdict_of,
    verdict_of_texts,
)
from swarm.config.migration import upgraded_validations
from swarm.events import Validation
from swarm.home.run_store import RunStore

MILESTONES = 10
"""Equal parts of a run, after each of which the model is measured"""
MAX_CURVE_POINTS = 200
RESULTS_WITH_SAMPLES = 12
"""The newest results that keep their samples; the first one always does"""
RESULTS_WITH_ROWS = 50
"""Any result may have to be compared with the final one (member_scores.py). The limit keeps the file small"""
MOST_CANDIDATES = 10
"""Further results are so close to these that they add little chance of a lucky one"""


@dataclass(frozen=True)
class PairedResults:
    """Two results on the same text."""

    earlier: Validation
    later: Validation
    totals: Mapping[str, PairedTotals]
    """The totals by metric. There are none for results without scores of single rows"""

    @classmethod
    def of(cls, earlier: Validation, later: Validation) -> PairedResults:
        return cls(earlier, later, paired_totals(earlier.rows, later.rows))


@dataclass(frozen=True)
class ValidationRecord:
    held_out: str
    """The digest of the text"""
    first: Validation
    best: Validation
    """Validation of the checkpoint in `best/`, or of the initial model until a trained one was measured"""
    newest: Validation
    curve: tuple[Validation, ...] = ()
    """The results from `first` to `newest`"""
    misses_added_text: bool = False
    """Whether the owner has added text, of which none is held out. The best result may then be from before it was
    learned"""

    def to_json(self) -> str:
        return json.dumps(dataclasses.asdict(self))

    def degeneration_at(self, tokens: int) -> str:
        """As `Scorecard.degeneration`, by the last result up to these `tokens` that has answers."""
        first = self.first
        last = next((one for one in reversed(self.curve) if one.answers and one.swarm_tokens <= tokens), first)
        if last.rows and first.rows and judge_metric(first.rows, last.rows, "reward") == "better":
            return ""
        return next(iter(describe_degeneration(first.defects, last.defects, last.answers)), "")

    @property
    def prefers_best(self) -> bool:
        """Whether there is a best checkpoint that is clearly better than the newest weights that were measured."""
        return self.prefers_best_with(())

    def prefers_best_with(self, other_texts: Sequence[PairedResults]) -> bool:
        """Whether the best model is preferred, as in `prefers_best`, but on this text together with others on which the
        same two models were measured."""
        is_candidate = not self.misses_added_text and 0 < self.best.swarm_tokens != self.newest.swarm_tokens
        return is_candidate and self.is_worse_than_best(self.newest, other_texts)

    def is_worse_than_best(self, result: Validation, other_texts: Sequence[PairedResults] = ()) -> bool:
        """Whether a result is clearly worse than the best one. The best of many results is partly luck, so the level is
        lowered as for correlated tests. If there are too few rows for a verdict, a choice must still be made, and the
        means make it."""
        candidates = min(MOST_CANDIDATES, max(1, len(self.curve) - 2))
        texts = [PairedResults.of(self.best, result), *other_texts]
        change = _change_on(texts, LEVEL / math.sqrt(candidates))
        if change == TOO_FEW_ROWS:
            change = _change_of_means(texts)
        return change == "worse"


def is_baseline(first: Validation, total_tokens: int) -> bool:
    """Whether a first result can stand for the original model. Stages train on during their first measurement, so it
    rarely has the original weights."""
    return first.swarm_tokens < total_tokens / MILESTONES


def change_of(earlier: Validation, later: Validation, *, level: float = LEVEL) -> str:
    """The verdict on the later of two results on the same rows."""
    return _change_on([PairedResults.of(earlier, later)], level)


def _change_on(texts: Sequence[PairedResults], level: float) -> str:
    if all(text.totals for text in texts):
        return verdict_of_texts([text.totals for text in texts], level=level)
    return _change_of_means(texts)


def _change_of_means(texts: Sequence[PairedResults]) -> str:
    earlier = _as_one_text([text.earlier for text in texts])
    later = _as_one_text([text.later for text in texts])
    if is_clearly_better(earlier, later):
        return "worse"
    return "better" if is_clearly_better(later, earlier) else UNCLEAR


def _as_one_text(results: Sequence[Validation]) -> Validation:
    """The result that one model would have on the rows of all these texts."""
    if len(results) == 1:
        return results[0]
    targets = sum(one.targets for one in results)
    questions = sum(one.questions for one in results)
    loss = sum(one.loss * one.targets for one in results) / max(1, targets)
    merged = Validation(results[0].swarm_tokens, loss, sum(one.right for one in results), questions, targets=targets)
    if results[0].reward is None or not questions:
        return merged
    reward = sum((one.reward or 0.0) * one.questions for one in results) / questions
    within_texts = [one.reward_error * one.questions for one in results]
    between_texts = [((one.reward or 0.0) - reward) * math.sqrt(one.questions) for one in results]
    error = math.hypot(*within_texts, *between_texts) / questions
    return dataclasses.replace(merged, reward=reward, reward_error=error)


def is_better(earlier: Validation, later: Validation) -> bool:
    """Whether the earlier of two results is the better one. The totals decide if the verdict is not clear."""
    change = verdict_of(earlier.rows, later.rows)
    return change == "worse" or (change != "better" and _has_better_totals(earlier, later, margin=0.0))


def _has_better_totals(earlier: Validation, later: Validation, *, margin: float) -> bool:
    """Whether the earlier result leads by more than `margin`.

    In a run with rewards, the reward decides. Otherwise the loss does, because a count of right answers is noisy. The
    count decides if it differs by more than two standard errors. It also protects a later model that gives more right
    answers in a task that is mostly solved: a classifier's loss rises with its confidence while its accuracy improves.
    """
    if not math.isfinite(later.loss):
        return True
    if earlier.reward is not None and later.reward is not None:
        return earlier.reward > later.reward + margin
    lead = earlier.right - later.right
    rate = (earlier.right + later.right) / max(1, 2 * later.questions)
    if abs(lead) > 2 * math.sqrt(2 * later.questions * max(0.0, rate * (1 - rate))):
        return lead > 0
    if lead < 0 and 2 * later.right >= later.questions:
        return False
    return earlier.loss + margin < later.loss


def is_clearly_better(earlier: Validation, later: Validation) -> bool:
    """Whether a result is clearly better. Better totals, by more than the noise of a small text. The margin is the
    standard error of a difference of two losses that varies by one nat from token to token, or that of the later
    reward."""
    if later.reward is not None:
        return _has_better_totals(earlier, later, margin=later.reward_error)
    noise = 1 / math.sqrt(later.targets) if later.targets else 0.0
    return _has_better_totals(earlier, later, margin=max(noise, CLEAR_LOSS_SHARE * earlier.loss))


def extend_curve(curve: Sequence[Validation], result: Validation) -> tuple[Validation, ...]:
    """The curve with a new last point. Results on another text are dropped, as are those of weights that the swarm has
    gone back from. A full curve loses the point where it is densest."""
    points = [one for one in curve if one.held_out == result.held_out and one.swarm_tokens < result.swarm_tokens]
    points.append(result)
    if len(points) > MAX_CURVE_POINTS:
        del points[_densest(points, range(len(points)))]
    for index in [index for index, one in enumerate(points) if index and one.samples][:-RESULTS_WITH_SAMPLES]:
        points[index] = dataclasses.replace(points[index], samples=[])
    with_rows = [index for index, one in enumerate(points) if one.rows]
    if len(with_rows) > RESULTS_WITH_ROWS:
        index = _densest(points, with_rows[:-1])  # the warning of overfitting needs the last two
        points[index] = dataclasses.replace(points[index], rows={})
    return tuple(points)


def _densest(points: Sequence[Validation], indices: Sequence[int]) -> int:
    """The one of `indices` whose neighbors are closest to each other. It is never the first or the last."""
    neighbors = zip(indices, indices[1:], indices[2:], strict=False)
    gaps = {index: points[after].swarm_tokens - points[before].swarm_tokens for before, index, after in neighbors}
    return min(gaps, key=gaps.__getitem__)


def shown_curve(curve: Sequence[Validation]) -> list[Validation]:
    """The curve for a status, which is requested often: only the first and the last two results keep their rows."""
    points = list(curve)
    points[1:-2] = [dataclasses.replace(one, rows={}) for one in points[1:-2]]
    return points


def read_validations(store: RunStore) -> ValidationRecord | None:
    """Read the record in a run's folder. None if nothing was measured, or the file is damaged."""
    return store.validation.read(lambda content: _parse_record(content, store.schedule().has_added_text))


def write_validations(store: RunStore, record: ValidationRecord) -> None:
    """Store the validations. Raises HomeError."""
    store.validation.write(record.to_json())


def read_stage_validations(store: RunStore) -> ValidationRecord | None:
    """The first and the newest result that were measured through stages. They have no best checkpoint, so their record
    is kept apart from that of a whole model."""
    return store.stage_validation.read(lambda content: _parse_record(content, has_added_text=False))


def note_stage_validation(store: RunStore, result: Validation) -> None:
    """Store a result beside the first one on the same rows. A stage may have time for very few rows, so only the totals
    are kept and compared."""
    record = read_stage_validations(store)
    totals = result.totals()
    first = record.first if record is not None and record.held_out == result.held_out else totals
    store.stage_validation.write_soon(ValidationRecord(result.held_out, first, totals, totals).to_json())


def _parse_record(content: bytes, has_added_text: bool) -> ValidationRecord:
    found = upgraded_validations(json.loads(content))
    first, best, newest, *curve = (
        Validation(**one) for one in (found["first"], found["best"], found["newest"], *found["curve"])
    )
    known = {one.swarm_tokens: one for one in (first, best, newest)}
    return ValidationRecord(found["held_out"], first, best, newest, tuple(curve or known.values()), has_added_text)

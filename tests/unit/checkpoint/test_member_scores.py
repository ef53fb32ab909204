"""The same rows select the same checkpoint, whether they are one text or the texts of several members."""

import itertools
import random
from statistics import fmean, pstdev

import pytest
from scipy import stats

from swarm.checkpoint.scores.member_scores import MemberScores, is_best_for_all
from swarm.checkpoint.scores.validation_record import ValidationRecord, extend_curve
from swarm.checkpoint.scores.verdict import METRICS, judge_metric
from swarm.evaluation.online.score_exchange import MAX_SCORES_BYTES
from swarm.events import Validation


def curve_of(text, models, has_rewards=False):
    """A model is the (loss, reward) of each row."""
    curve = ()
    for step, rows in enumerate(models):
        losses, rewards = map(list, zip(*rows, strict=True))
        result = Validation(
            100 * step,
            fmean(losses) / 5,
            rewards.count(1),
            len(rows),
            targets=5 * len(rows),
            held_out=text,
            reward=fmean(rewards) if has_rewards else None,
            reward_error=pstdev(rewards) / len(rows) ** 0.5,
            rows={"reward": rewards, "loss": losses},
        )
        curve = extend_curve(curve, result)
    return curve


def exports_best(*curves):
    """The first curve is the owner's, whose second result is the best checkpoint."""
    sent = [MemberScores.of("", curve).model_dump_json() for curve in curves]
    members = {str(index): MemberScores.model_validate_json(body) for index, body in enumerate(sent)}
    own = curves[0]
    return is_best_for_all(ValidationRecord(own[0].held_out, own[0], own[1], own[-1], own), members, members)


def models_with(*right_answers):
    return [[(1.0, float(row < right)) for row in range(50)] for right in right_answers]


def test_weights_that_every_member_scores_as_worse_are_not_exported():
    models = models_with(0, 36, 30)
    assert exports_best(curve_of("a", models), curve_of("b", models))


def test_two_copies_of_a_text_count_once():
    own = curve_of("a", models_with(0, 36, 36))
    models = models_with(0, 36, 33)
    assert exports_best(own, curve_of("b", models), curve_of("c", models))
    assert not exports_best(own, curve_of("b", models), curve_of("b", models))


@pytest.mark.nightly
def test_random_rows_select_the_same_checkpoint_however_they_are_divided():
    choices = []
    for seed in range(200):
        rng = random.Random(seed)
        count = rng.choice([4, 9, 30, 100])
        has_rewards = seed % 3 == 0
        models = []
        for _ in range(rng.randint(3, 8)):
            loss = rng.uniform(4, 6)
            skill = rng.uniform(0.7, 1.4)
            rows = [(rng.gauss(loss, 1), rng.random() * skill) for _ in range(count)]
            models.append(rows if has_rewards else [(loss, round(reward)) for loss, reward in rows])
        cuts = [0, *sorted(rng.sample(range(1, count), rng.randint(1, 3))), count]
        texts = [curve_of(str(a), [rows[a:b] for rows in models], has_rewards) for a, b in itertools.pairwise(cuts)]
        choices.append(exports_best(curve_of("all", models, has_rewards)))
        assert exports_best(*texts) == choices[-1], seed
    assert 30 < sum(choices) < 170


@pytest.mark.parametrize("count", [2, 10, 500])
def test_the_t_test_on_totals_equals_the_one_on_rows(count):
    rng = random.Random(count)
    before, after = ({"reward": [rng.gauss(100, 1) for _ in range(count)]} for _ in range(2))
    chance = stats.ttest_rel(before["reward"], after["reward"]).pvalue
    assert judge_metric(before, after, "reward", level=chance * 0.9999) == "within noise"
    assert judge_metric(before, after, "reward", level=chance * 1.0001) != "within noise"


def test_a_long_curve_fits_into_a_message_and_quotes_no_row():
    draw = random.Random(0).random
    curve = ()
    for step in range(260):
        rows = {metric: [draw() for _ in range(100)] for metric in METRICS}
        result = Validation(step * 10**9, draw(), 99, 99, targets=9999, reward=draw(), reward_error=draw(), rows=rows)
        curve = extend_curve(curve, result)
    body = MemberScores.of("Ada", curve).model_dump_json()
    assert len(body) < MAX_SCORES_BYTES
    assert not any(str(value) in body for one in (curve[0], *curve[-2:]) for value in one.rows["loss"])

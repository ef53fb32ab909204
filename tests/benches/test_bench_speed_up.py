"""The speed-up benchmark: its clock, its scores, and a whole run with a tiny model on rows made here."""

import json

import bench
import pytest
import torch
from benches.public_tasks import score_tokens
from benches.tuning import speed_up
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.averaging.methods import fine_tune
from tests.unit.inference.support import GPTJ, adapted


def curve(*points):
    return [{"seconds": seconds, "right": right, "loss": loss} for seconds, right, loss in points]


def test_the_time_to_a_score_is_interpolated():
    baseline, swarm = curve((50, 60, 1.2), (100, 72, 1.0)), curve((10, 50, 1.5), (20, 75, 1.1))
    assert speed_up.seconds_to(swarm, baseline, by_loss=False) == pytest.approx(18)
    assert speed_up.seconds_to(baseline, baseline, by_loss=True) == pytest.approx(97.5)
    assert speed_up.seconds_to(swarm, baseline, by_loss=True) is None


def test_an_answer_is_right_if_greedy_generation_gives_it():
    torch.manual_seed(0)
    model, prompt = AutoModelForCausalLM.from_config(AutoConfig.for_model(**GPTJ)).eval(), [5, 6, 7]
    greedy = model.generate(torch.tensor([prompt]), max_new_tokens=3, do_sample=False)[0, 3:].tolist()
    assert score_tokens(model, [(prompt, greedy), (prompt, [greedy[0], greedy[1] + 1])]).right == 50
    expected = model(input_ids=torch.tensor([prompt + greedy]), labels=torch.tensor([[-100] * 3 + greedy])).loss
    assert score_tokens(model, [(prompt, greedy)]).loss == pytest.approx(expected.item(), abs=1e-5)


@pytest.mark.nightly
def test_friends_end_sooner_and_all_their_work_counts(tmp_path, monkeypatch):
    monkeypatch.setattr(fine_tune, "SHORT_RUN_STEPS", 150)  # the run has 156
    adapted(tmp_path / "model")
    (tmp_path / "banking77").mkdir()
    for name in ("train.csv", "test.csv"):
        # long enough that the limit for long rounds leaves four peers most of their gain
        question = "Please tell me whether the number {} is even or odd"
        rows = "".join(f"{question.format(number)},{'is_odd' if number % 2 else 'is_even'}\n" for number in range(100))
        (tmp_path / "banking77" / name).write_text(f"text,category\n{rows}")
    assert (
        bench.main(
            [
                "speed-up",
                str(tmp_path),
                "--model",
                str(tmp_path / "model"),
                "--quick",
                "--baselines",
                "1:1",
                "--swarms",
                "1",
                "4",
                "churn",
                "30:1:1",
                "--out",
                str(tmp_path / "out.json"),
            ]
        )
        == 0
    )
    curves = json.loads((tmp_path / "out.json").read_text())["result"]["curves"]
    plain, one, four, churn, unequal = (seeds[0][-1] for seeds in curves.values())
    assert 2 * four["seconds"] < one["seconds"] and four["seconds"] < churn["seconds"] < one["seconds"]
    assert four["tokens"] > one["tokens"] and unequal["counted"] == 1
    assert max(end["loss"] for end in (one, four, churn, unequal)) < 1.01 * plain["loss"]

"""The post-training benchmark: its clock, and whole runs with a tiny model on rows made here."""

import json

import bench
import pytest
from benches import post_training

from tests.unit.post_training.support import save_model, write_rows


def test_the_time_to_a_gain_is_interpolated():
    curve = [{"seconds": 10, "right": 50}, {"seconds": 30, "right": 70}]
    assert post_training.seconds_to_gain(curve, 40) == pytest.approx(15)
    assert post_training.seconds_to_gain(curve, 60) is None


@pytest.mark.slow
@pytest.mark.parametrize(("objective", "systems"), [("dpo", ["3", "trl"]), ("grpo", ["2", "shuffled"])])
def test_swarms_are_trained_and_scored(tmp_path, objective, systems):
    (tmp_path / "gsm8k").mkdir()
    write_rows(
        tmp_path / "gsm8k" / "example_model_solutions.jsonl",
        (
            {"question": f"{n}?", "ground_truth": "yes", "model": {"is_correct": False, "solution": "no"}}
            for n in range(30)
        ),
    )
    (tmp_path / "snips").mkdir()
    requests = [{"data": [{"text": "Play "}, {"text": str(n), "entity": "artist"}]} for n in range(30)]
    (tmp_path / "snips" / "train_PlayMusic_full.json").write_text(json.dumps({"PlayMusic": requests}))
    assert (
        bench.main(
            [
                "post-training",
                str(tmp_path),
                objective,
                "--model",
                str(save_model(tmp_path / "model", positions=256)),
                "--quick",
                "--scored-at",
                "1",
                "--out",
                str(tmp_path / "out.json"),
                "--systems",
                "untrained",
                *systems,
            ]
        )
        == 0
    )
    _, *trained = (row["curve"][-1] for row in json.loads((tmp_path / "out.json").read_text())["result"])
    assert len(trained) == 2 and all(end["steps"] > 1 for end in trained)
    assert [end["right"] for end in trained] == ([100, 100] if objective == "dpo" else [0, 0])


def test_no_value_of_a_slot_is_both_trained_on_and_scored(tmp_path):
    (tmp_path / "snips").mkdir()
    requests = [
        {"data": [{"text": f"Name{n}", "entity": slot}, {"text": " at "}, {"text": "spotify", "entity": "service"}]}
        for slot in ("artist", "city")
        for n in range(6)
    ]
    (tmp_path / "snips" / "train_PlayMusic_full.json").write_text(json.dumps({"PlayMusic": requests}))
    task = post_training.SlotTask(tmp_path, 100, 2)
    assert sorted(row["answer"] for row in task.train + task.test) == [f"Name{n}" for n in range(6)]
    assert task.test[0]["prompt"][-1]["content"] == f"{task.test[0]['answer']} at spotify\nWhich artist?"

"""`bench.py yardstick` and `bench.py step`, small."""

import json

import bench
import pytest
import torch
from benches.kept import Kept
from experiments.quality import loss_rounds, yardstick
from experiments.quality.yardstick_text import TextAndTasks
from experiments.quality.yardstick_trial import SIZES, Yardstick

from swarm.model.skeleton import build_skeleton
from tests.unit.inference.support import adapted

IDEAS = "good: {ratio: 10, peers: 2, trained: true}\nhopeless: {ratio: 10, peers: 2, rate: 1000}"


def command(folder, ideas):
    (folder / "ideas.yaml").write_text(ideas)
    files = ["--ideas", str(folder / "ideas.yaml"), "--out", str(folder / "out.json")]
    return ["yardstick", "--quick", "--jobs", "1", "--seeds", "2", *files]


def test_hopeless_ideas_are_stopped_and_nothing_is_measured_twice(tmp_path, capsys, monkeypatch):
    assert bench.main(command(tmp_path, IDEAS)) == 0
    rows, said = json.loads((tmp_path / "out.json").read_text())["result"]["rows"], capsys.readouterr().out
    (good, other), (hopeless,) = rows["good"], rows["hopeless"]
    assert "loss" not in hopeless["swarm"] and "stopped: +" in said
    assert good["swarm"]["loss"] < hopeless["alone"]["loss"], "it goes on from the end of that run"
    assert 7 < good["swarm"]["less_than_ddp"] < 15 and good["swarm"]["loss"] != other["swarm"]["loss"]
    monkeypatch.delattr(loss_rounds, "trained")
    assert bench.main(command(tmp_path, IDEAS)) == 0 and capsys.readouterr().out == said


@pytest.mark.parametrize(
    "ideas, said",
    [
        ("a: {ratio: 9, peers: 3}", "cannot share a step"),
        ("a: {ratio: 9, averaging: {bitz: 1}}", "bitz"),
        ("a: {peers: 2}", "ratio"),
        ("a: {ratio: 0}", "ratio"),
        ("- a", "ideas.yaml"),
        ("a: {ratio: 9, lora: true}", "--model"),
    ],
)
def test_a_mistake_in_the_list_shows_before_anything_runs(tmp_path, capsys, ideas, said):
    assert bench.main(command(tmp_path, ideas)) == 2
    assert said in capsys.readouterr().err and not (tmp_path / "out.kept").exists()


@pytest.mark.parametrize("name", SIZES)
def test_each_size_has_its_parameters_and_takes_the_list(tmp_path, name):
    stick = Yardstick(SIZES[name], 1200, 16, 32, Kept(tmp_path), torch.device("cpu"))
    for idea in yardstick.chosen_ideas(bench.make_parser().parse_args(["yardstick"])).values():
        assert 1 <= build_skeleton(stick.run_of(idea, 0)).num_parameters() / 1e6 / int(name[:-1]) < 1.1


def test_a_pretrained_model_is_the_start_of_all_weights_and_of_adapters(tmp_path):
    adapted(tmp_path / "model")
    ideas = "all: {ratio: 10, trained: true, averaging: {whiten: true}}\nadapters: {ratio: 10, lora: true}"
    assert bench.main([*command(tmp_path, ideas), "--seeds", "1", "--model", str(tmp_path / "model")]) == 0
    (whole,), (adapters,) = json.loads((tmp_path / "out.json").read_text())["result"]["rows"].values()
    assert all(row["swarm"]["loss"] < row["swarm"]["middle_loss"] for row in (whole, adapters))
    assert whole["alone"]["loss"] != adapters["alone"]["loss"]


def test_questions_are_never_trained_on():
    text = TextAndTasks(vocabulary=300, sequence_length=8, sequences=2, documents=1)
    assert len(text.asked) > 150 and not {"".join(pair) for pair in text.asked} & set(text.solved)


def test_a_step_is_timed_and_counted(tmp_path):
    assert bench.main(["step", "--quick", "--out", str(tmp_path / "out.json")]) == 0
    [row] = json.loads((tmp_path / "out.json").read_text())["result"]["rows"]
    assert row["tokens_per_s"]["median"] > 0 and 6 < row["flop"] / 512 / 1.07e6 < 12

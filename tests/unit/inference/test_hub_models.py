"""`swarm evaluate` and `swarm chat` take the id of a model on the hub, to compare a result with its original."""

import json

import pytest

from swarm.cli import chat, evaluate
from swarm.peer.join.run_folder import STARTED_HERE
from tests.hub_support import small_hub
from tests.unit.inference.support import adapted, make_home, make_weights


@pytest.fixture
def answer(tmp_path, monkeypatch, capsys):
    """Runs a command with the model ada/tiny on the hub and an empty home folder: (exit code, JSON, stderr)."""

    def run(command, *words):
        code = command.main([*map(str, words), "--json", "--device", "cpu"])
        out, err = capsys.readouterr()
        return code, out and json.loads(out), err

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SWARM_HOME", str(tmp_path / "home"))
    with small_hub(tmp_path, monkeypatch) as hub:
        adapted(hub.folder / "models/ada/tiny/main")
        yield run


@pytest.mark.slow
def test_the_original_is_measured_on_the_text_that_its_run_holds_out(answer, tmp_path):
    assert "nothing was measured" in answer(evaluate, "ada/tiny")[1]["warnings"][0]
    weights = make_weights(tmp_path, model={"config": None, "source": "ada/tiny"})
    (make_home(tmp_path / "home", weights) / "data.txt").write_text(STARTED_HERE)
    (_, original, said), (_, trained, _) = answer(evaluate, "ada/tiny", "--data", "text.txt"), answer(evaluate)
    assert weights.run.run_id in said and original["model"] == "ada/tiny"
    assert original["tokens"] == trained["tokens"] and original["nats_per_token"] != trained["nats_per_token"]
    compared = answer(evaluate, "--compare")[1]
    (loss,) = compared["comparison"]["scores"]
    assert compared["labels"] == ["original", "trained"] and loss["rows"] == trained["sequences"]
    wanted = [original["nats_per_token"], trained["nats_per_token"]]
    assert [loss["before"], loss["after"]] == pytest.approx(wanted, abs=1e-3)

    (tmp_path / "other.txt").write_text("Another text altogether. " * 500)
    _, other, said = answer(evaluate, "ada/tiny", "--data", "other.txt")
    assert other["file"] == "other.txt" and other["tokens"] + other["sequences"] == 25 * 500 + 1, "all, and an end"


def test_chat_takes_an_id_and_a_wrong_one_is_explained(answer, tmp_path):
    assert answer(chat, "ada/tiny", "--prompt", "a", "--max-tokens", 1)[1]["model"] == "ada/tiny"
    code, _, said = answer(chat, "ada/typo")
    assert code == 2 and "does not exist on the hub" in said
    (tmp_path / "exports").mkdir()
    assert "there is no folder exports/typo" in answer(chat, "exports/typo")[2]

"""Every peer of a complete run ends with the same scorecard, whatever it holds and whenever it has joined."""

import pytest
import yaml

from swarm.cli import export
from swarm.cli.support.local_swarm import LocalSwarm
from tests.unit.post_training.support import LLAMA, write_rows

WAIT_S = 200

pytestmark = pytest.mark.usefixtures("warm_python")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("lora", "parts"),
    [
        pytest.param(False, ("0:2", "0:2"), marks=pytest.mark.slow, id="a late friend"),
        pytest.param(True, ("0:1", "1:2"), marks=pytest.mark.slow, id="stages"),
    ],
)
def test_all_peers_and_the_model_card_show_one_result(tmp_path, lora, parts):
    rows = write_rows(tmp_path / "cows.jsonl", [{"question": f"Cow {n}?", "answer": "Muh!"} for n in range(200)])
    model = {**LLAMA, "num_hidden_layers": 2, "hidden_size": 32, "initializer_range": 0.3 if lora else 0.02}
    (tmp_path / "run.yaml").write_text(
        yaml.safe_dump(
            {
                "name": "cows",
                "fragments": 2,
                "share_text": True,
                "format": 10,
                "model": {"config": model, **({"lora": {"rank": 8, "base": "fp32"}} if lora else {})},
                "sources": {"chats": {"format": "chat", "files": [str(rows)], "held_out_percent": 10}},
                "train": {
                    "sequence_length": 64,
                    "batch_sequences": 2,
                    "total_tokens": 12_000,
                    "learning_rate": 0.01,
                    "warmup_tokens": 0,
                },
                "averaging": {"adaptive": True, "tokens_per_round": 1024, "warm_steps": 0},
            }
        )
    )
    is_staged = parts[0] != parts[1]
    with LocalSwarm(tmp_path) as swarm:
        owner = swarm.start_peer(
            "--new-swarm",
            "--run",
            str(tmp_path / "run.yaml"),
            "--name",
            "Ada",
            "--page",
            "off",
            "--stay",
            "--fragments",
            parts[0],
        )
        awaited = {"ready"} if is_staged else {"ready", "complete"}
        swarm.wait_for(lambda: awaited <= owner.newest.keys(), timeout_s=WAIT_S, what="the owner")
        friend = swarm.start_peer(
            "--initial-peers", *owner.last("ready", "maddrs"), "--name", "Bo", "--page", "off", "--fragments", parts[1]
        )
        swarm.wait_for(
            lambda: "complete" in owner.newest and friend.process.poll() == 0, timeout_s=WAIT_S, what="the end"
        )
        swarm.finish()
    card = owner.last("complete", "result")
    assert card == friend.last("complete", "result") and card["measured_by"] == "Ada"
    right, loss = card["scores"]
    assert right["before"] == 0 and right["rows"] == loss["rows"] > 10 and loss["verdict"] == "better"
    assert {sample["expected"] for sample in card["samples"]} == {"Muh!"}
    assert {one["name"] for one in card["contributors"]} == ({"Ada", "Bo"} if is_staged else {"Ada"})
    assert 0 < owner.last("validation", "loss") < loss["before"], "it is also measured while it trains"
    figures = f"{loss['before']:.3f} {loss['after']:.3f} {loss['rows']} better"
    for peer in swarm.peers:
        assert figures in " ".join(" ".join(peer.last("complete", "summary")).split())
        assert export.main([str(tmp_path / "out"), "--home", str(peer.home)]) == 0
        assert figures in (tmp_path / "out" / "README.md").read_text().replace(" | ", " ")


@pytest.mark.nightly
def test_a_worse_model_is_not_exported_from_its_live_swarm_either(tmp_path, capsys):
    (tmp_path / "letters.txt").write_text("abc " * 2000)
    (tmp_path / "digits.txt").write_text("0123456789" * 200)
    run = {
        "name": "letters",
        "fragments": 1,
        "model": {"config": {**LLAMA, "num_hidden_layers": 1, "hidden_size": 32}},
        "data": {"files": [str(tmp_path / "letters.txt")], "eval_files": [str(tmp_path / "digits.txt")]},
        "train": {"sequence_length": 64, "batch_sequences": 2, "total_tokens": 6_000, "learning_rate": 0.01},
        "averaging": {"tokens_per_round": 256, "warm_steps": 0},
    }
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(run))
    with LocalSwarm(tmp_path) as swarm:
        owner = swarm.start_peer("--new-swarm", "--run", str(tmp_path / "run.yaml"), "--page", "off", "--stay")
        swarm.wait_for(lambda: "complete" in owner.newest, timeout_s=WAIT_S, what="the end")
        words = [str(tmp_path / "out"), "--initial-peers", *owner.last("ready", "maddrs")]
        assert export.main(words) == 1
        said = " ".join(capsys.readouterr().err.split())
        assert "the best checkpoint did better" in said and "the original model is better" in said
        assert export.main([*words, "--newest"]) == 0

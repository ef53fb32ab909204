"""People teach a model to answer: from a file of chats to right answers, and adapters for other programs."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from swarm.checkpoint.scores.validation_record import read_validations
from swarm.cli import chat, evaluate, export
from swarm.config import PeerConfig
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.launch.from_model import write_run_file
from tests.swarm.support import RunPeer

NAMES = ["Ada", "Ben", "Cleo", "Dan", "Eve", "Finn", "Gus", "Hal", "Ida", "Jon"]


@pytest.fixture
def run_file(tmp_path: Path) -> Path:
    """As `--model model --data cows.jsonl --chat --lora` writes it."""
    torch.manual_seed(3)
    config = LlamaConfig(
        vocab_size=257,
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=64,
        bos_token_id=256,
        eos_token_id=256,
    )
    model = LlamaForCausalLM(config)
    model.lm_head.weight.data *= 10  # it stays frozen, and as it is drawn it cannot make any token likely
    model.save_pretrained(tmp_path / "model")
    byte_tokenizer().save_pretrained(tmp_path / "model")
    rows = [{"question": f"{one}, how is {other}?", "answer": "Muh!"} for one in NAMES for other in NAMES]
    (tmp_path / "cows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    asked = PeerConfig(
        new_swarm=True, model=str(tmp_path / "model"), data=str(tmp_path / "cows.jsonl"), chat=True, lora=True
    )
    with Home.open(tmp_path / "home") as home:
        return Path(str(write_run_file(asked, home, lambda check: None).run))


@pytest.mark.slow
def test_a_file_of_chats_becomes_a_model_that_answers(
    run_peer: RunPeer, run_file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    home = tmp_path / "home"
    code, said = run_peer("--new-swarm", "--run", run_file, "--home", home, "--page", "off", "--threads", 1)
    assert code == 0, said

    def answer(model: Path, *how: str) -> dict[str, Any]:
        capsys.readouterr()
        assert chat.main([str(model), "--prompt", "Zoe, how is Ada?", "--temperature", "0", "--json", *how]) == 0
        found = json.loads(capsys.readouterr().out)
        assert isinstance(found, dict)
        return found

    assert answer(home)["text"] == "Muh!", "nobody has asked this before; the answer ends with its turn"
    assert answer(home, "--plain", "--prompt", "User: Jon, how is Ada?\nAssistant: Mu")["text"] == "h!"
    assert evaluate.main([str(home), "--tasks", "--json"]) == 0
    [score] = json.loads(capsys.readouterr().out)["tasks"]
    record = read_validations(RunStore(next((home / "runs").iterdir())))
    assert score["quasi_exact_match"] == 1 and record.first.right == 0
    assert record.best.right == record.best.questions == score["questions"] > 0
    assert record.best.samples[0]["text"].strip() == "Muh!"
    assert export.main([str(tmp_path / "adapter"), "--home", str(home), "--adapter", "--best"]) == 0
    assert json.loads((tmp_path / "adapter" / "adapter_config.json").read_text())["r"] == 16
    assert "Assistant:" in str(AutoTokenizer.from_pretrained(tmp_path / "adapter").chat_template)

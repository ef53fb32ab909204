"""`--model` takes a PEFT adapter, and the run starts from the adapted model."""

import dataclasses
from pathlib import Path

import pytest
import torch

from swarm.checkpoint.checkpoint import Checkpoint
from swarm.cli import export
from swarm.cli.runs import delete_run
from swarm.config import load_run
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.launch.early_checks import check_early
from swarm.launch.from_model import write_run_file
from swarm.launch.run_choice import complete_run, draft_run
from swarm.peer.join.run_folder import resolve_base_folder
from tests.unit.export.chat_models import chat_model
from tests.unit.inference.test_peft_folders import IDS, peft_adapter
from tests.unit.store.support import write_into


@pytest.mark.slow
def test_a_run_starts_from_the_adapted_model_and_another_adapter_starts_another_run(asked, tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.launch.settings.FP32_BASE_PARAMETERS", 0)  # as for a larger model
    chat_model(tmp_path / "base", tie_word_embeddings=True).bfloat16().save_pretrained(tmp_path / "base")
    (tmp_path / "base/generation_config.json").write_text('{"temperature": 0.6}')
    expected = peft_adapter(tmp_path / "adapter", tmp_path / "base", modules_to_save=["lm_head"])
    config = dataclasses.replace(asked, model="adapter", lora=True)
    check_early(config)
    with Home.open(tmp_path / "home") as home:
        file = write_run_file(config, home, print).run
        run, held = complete_run(draft_run(file))
        torch.testing.assert_close(held.model(torch.tensor([IDS])).logits[0, -1], expected, atol=1e-4, rtol=1e-4)
        assert run.shares_base and run.shares_tokenizer, "friends need no copy of the adapter"
        assert write_run_file(config, home, print).run == file
        peft_adapter(tmp_path / "adapter", tmp_path / "base")
        assert load_run(write_run_file(config, home, print).run).model.source != load_run(file).model.source


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("needed_by", [None, "an adapter", "an edited run file"])
def test_a_merged_model_is_deleted_with_its_last_run(asked, tmp_path, needed_by):
    chat_model(tmp_path / "base")
    peft_adapter(tmp_path / "adapter", tmp_path / "base")
    config = dataclasses.replace(asked, model="adapter", lora=True, home=str(tmp_path / "home"))
    with Home.open(config.home) as home:
        file = Path(write_run_file(config, home, print).run)
        first, held = complete_run(draft_run(str(file)))
        second, [model] = dataclasses.replace(first, nonce="0" * 16), home.path.glob("models/adapted-*")
        folder = save_run(first, home)
        save_run(second, home)
    if needed_by == "an adapter":
        resolve_base_folder(first, RunStore(folder), str(model))
        write_into(folder / "checkpoints", Checkpoint([*held.states.values()]), num_fragments=first.fragments)
        assert export.main(["out", "--adapter", "--home", config.home, "--run-id", first.run_id]) == 0
    elif needed_by:
        file.write_text(file.read_text() + "# mine\n")
    assert delete_run(home.path, first.run_id, is_confirmed=True) == 0 and model.exists()
    assert delete_run(home.path, second.run_id, is_confirmed=True) == 0
    assert model.exists() == file.exists() == bool(needed_by)
    assert write_run_file(config, home, print).run == str(file) and model.exists()

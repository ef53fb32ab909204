"""`--model` takes a PEFT adapter, and the run starts from the adapted model."""

import dataclasses

import torch

from swarm.config import load_run
from swarm.host.home import Home
from swarm.new_run.early_checks import check_early
from swarm.new_run.from_model import write_run_file
from swarm.participant.run_choice import complete_run, draft_run
from tests.unit.inference.export.chat_models import chat_model
from tests.unit.inference.test_peft_folders import IDS, peft_adapter


def test_a_run_starts_from_the_adapted_model_and_another_adapter_starts_another_run(asked, tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.new_run.settings.FP32_BASE_PARAMETERS", 0)  # as for a larger model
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

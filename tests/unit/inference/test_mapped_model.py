"""A large export stays in its files, and computes what its fp32 copy does."""

import families
import pytest
import torch
from transformers import AutoModelForCausalLM

from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.inference import model_placement
from swarm.inference.opened_model import open_model
from swarm.model.base import tables
from swarm.model.weights import pretrained
from tests.seeds import slow

IDS = torch.tensor([[5, 6, 7, 8, 9]])


@pytest.fixture(autouse=True)
def every_model_is_large(monkeypatch):
    monkeypatch.setattr(model_placement, "MAX_FP32_BYTES", 0)
    monkeypatch.setattr(tables, "COMPACT_TABLE_VALUES", 0)


def save(folder, family="llama", dtype=torch.bfloat16, **options):
    families.make(family, vocab_size=1024).to(dtype).save_pretrained(folder, **options)
    byte_tokenizer().save_pretrained(folder)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("family", ["llama", *map(slow, ["gpt2", "gemma2", "mixtral", "mamba", "olmoe"])])
def test_logits_and_loss_are_those_of_fp32(tmp_path, family):
    save(tmp_path, family)
    wanted = AutoModelForCausalLM.from_pretrained(tmp_path).float()(input_ids=IDS, labels=IDS)
    with open_model(tmp_path, device="cpu", say=print) as opened:
        for end in (4, 5):
            torch.testing.assert_close(opened.model.next_logits(IDS[0, :end].tolist()), wanted.logits[0, end - 1])
        assert opened.model.loss(Batch(IDS))[0] == pytest.approx(wanted.loss.item(), rel=1e-5)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
def test_no_matrix_is_copied(tmp_path, monkeypatch, dtype):
    save(tmp_path, dtype=dtype, max_shard_size="30KB")
    files = {file: pretrained._map_file(file) for file in tmp_path.glob("*.safetensors")}
    stored = {tensor.data_ptr() for file in files.values() for tensor in file.values() if tensor.dim() == 2}
    monkeypatch.setattr(pretrained, "_map_file", files.get)
    with open_model(tmp_path, device="cpu", say=print) as opened:
        assert opened.model.next_logits([5]).isfinite().all()
        assert {one.data_ptr() for one in opened.model.module.state_dict().values() if one.dim() == 2} == stored

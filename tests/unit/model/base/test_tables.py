"""A large frozen embedding or head stays in 16 bits, and the model computes what it would with fp32 tables."""

import copy

import families
import pytest
import torch

from swarm.config import LoraConfig
from swarm.model.base import frozen_matrix, tables
from swarm.model.compute.segment_attention import model_inputs
from swarm.model.lora import adapt, base_digest, cast_frozen_parameters, frozen_tensors, merge_adapters
from swarm.model.stage import Stage
from swarm.model.support.trial import with_structure
from swarm.model.tensors import untie
from tests.seeds import slow

IDS = torch.tensor([[5, 6, 7, 8, 9, 5], [9, 8, 7, 6, 5, 9]])
PACKED = (((0, 2), (0, 4)), ((0, 3), (0, 3)))
QUICK = ("llama", "gemma3_text")


@pytest.fixture
def models(request, monkeypatch):
    """(a model with fp32 tables, the same one with compact tables)"""
    wide = with_structure(families.make(getattr(request, "param", "llama")))
    untie(wide)
    compact = copy.deepcopy(wide)
    adapt(wide, LoraConfig(rank=2), 0)
    monkeypatch.setattr(tables, "COMPACT_TABLE_VALUES", 0)
    monkeypatch.setattr(frozen_matrix, "LARGE_MATRIX_WEIGHTS", 0)
    monkeypatch.setattr(frozen_matrix, "CONVERTED_WEIGHTS", 500)
    adapt(compact, LoraConfig(rank=2), 0)
    return wide.eval(), compact.eval()


def table_types(model):
    return {model.get_input_embeddings().weight.dtype, model.get_output_embeddings().weight.dtype}


def gradients(model, loss):
    return torch.autograd.grad(loss, [one for one in model.parameters() if one.requires_grad], allow_unused=True)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "models", [*sorted(QUICK), *map(slow, ["bloom", "cohere", "gptj", "granite", "mixtral", "opt"])], indirect=True
)
def test_logits_gradients_and_digest_are_those_of_fp32_tables(models):
    wide, compact = models
    assert table_types(wide) == {torch.float32} and table_types(compact) == {torch.bfloat16}
    assert base_digest(frozen_tensors(compact)) == base_digest(frozen_tensors(wide))
    wanted, found = (model(input_ids=IDS, labels=IDS) for model in models)
    torch.testing.assert_close(found.logits, wanted.logits)
    torch.testing.assert_close(gradients(compact, found.loss), gradients(wide, wanted.loss))
    padding = torch.tensor([[0, 1, 1, 1, 1, 1], [1] * 6])
    torch.testing.assert_close(
        *(
            model.generate(IDS, attention_mask=padding, max_new_tokens=2, do_sample=False, pad_token_id=0)
            for model in models
        )
    )


def test_packed_rows_get_a_mask_in_the_type_of_the_activations(models):
    torch.testing.assert_close(*(model(input_ids=IDS, **model_inputs(model, PACKED)).logits for model in models))


def test_in_bfloat16_they_compute_as_any_model(models):
    for model in models:
        cast_frozen_parameters(model, torch.bfloat16)
    wanted, found = (model(input_ids=IDS).logits for model in models)
    assert found.dtype == torch.bfloat16 and torch.equal(found, wanted)


def test_stages_and_merged_copies_work(models):
    wide, compact = models
    wanted = wide(input_ids=IDS).logits
    merged = merge_adapters(compact)
    assert table_types(merged) == {torch.float32}
    torch.testing.assert_close(merged(input_ids=IDS).logits, wanted, rtol=1e-4, atol=1e-5)
    first, last = Stage(copy.deepcopy(compact), 0, 1), Stage(compact, 1, families.BLOCKS)
    torch.testing.assert_close(last(first(IDS)), wanted)


def test_a_cast_keeps_a_tied_head_tied(models):
    wide, _ = models
    embedding, lm_head = wide.get_input_embeddings().weight, wide.get_output_embeddings().weight
    lm_head.data = embedding.data
    cast_frozen_parameters(wide, torch.bfloat16)
    assert lm_head.dtype == torch.bfloat16 and lm_head.data_ptr() == embedding.data_ptr()

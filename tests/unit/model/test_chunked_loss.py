"""The loss in chunks is the model's own, with the same gradients."""

import pytest
import torch
from torch.nn import functional
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.config import LoraConfig
from swarm.data.base.batch import Batch
from swarm.model import chunked_loss as module
from swarm.model.chunked_loss import chunked_loss, has_chunked_loss
from swarm.model.compute import sliced_head
from swarm.model.compute.segment_attention import IGNORED, model_inputs, targets_of
from swarm.model.lora import adapt
from swarm.model.objectives.training_loss import predictions_of
from swarm.model.support.trial import with_structure
from tests.unit.model.parts_support import COMMON_FAMILIES

OWN_SIZES = {
    "gptj": {"rotary_dim": 4},
    "opt": {"ffn_dim": 32, "word_embed_proj_dim": 16},
    "gemma": {"head_dim": 16},
    "gemma2": {"head_dim": 16, "final_logit_softcapping": 2.0},
    "granite": {"logits_scaling": 8.0},
}
IDS = torch.randint(1024, (2, 9), generator=torch.Generator().manual_seed(0))


def small(family):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(
        AutoConfig.for_model(
            family,
            vocab_size=1024,
            hidden_size=32,
            num_hidden_layers=1,
            num_attention_heads=2,
            num_key_value_heads=2,
            intermediate_size=32,
            pad_token_id=0,
            bos_token_id=0,
            eos_token_id=0,
            initializer_range=0.3,
            **OWN_SIZES.get(family, {}),
        )
    ).eval()
    return with_structure(model)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("family", sorted(COMMON_FAMILIES))
@pytest.mark.parametrize("chunk", [5, 100])
def test_loss_and_gradients_are_those_of_transformers(family, chunk, monkeypatch):
    monkeypatch.setattr(module, "CHUNK_TARGETS", chunk)
    model, targets = small(family), IDS.clone()
    targets[0, :4] = IGNORED
    losses = chunked_loss(model, targets, input_ids=IDS), model(input_ids=IDS, labels=targets).loss
    assert has_chunked_loss(model)
    torch.testing.assert_close(*losses)
    torch.testing.assert_close(*(torch.autograd.grad(0.3 * loss, list(model.parameters())) for loss in losses))


def test_trained_rows_of_a_frozen_head_count_and_learn():
    model = small("gptj")
    adapt(model, LoraConfig(base="fp32", tokens=IDS[0, 2:4].tolist()), 0)
    model.lm_head.token_rows.data += 0.3
    losses = chunked_loss(model, IDS, input_ids=IDS), model(input_ids=IDS, labels=IDS).loss
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    torch.testing.assert_close(*losses)
    torch.testing.assert_close(*(torch.autograd.grad(loss, trained) for loss in losses))


@pytest.mark.parametrize("family", ["llama", "gptj"], ids=["no bias", "bias"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_frozen_head_in_slices_gives_the_same_log_probabilities_and_gradients(family, dtype, monkeypatch):
    monkeypatch.setattr(sliced_head, "SLICE_ROWS", 300)
    model, ids = small(family), torch.tensor([0, 299, 300, 899, 900, 1023])
    lm_head = model.get_output_embeddings().requires_grad_(False)
    for parameter in lm_head.parameters():
        parameter.data = torch.randn_like(parameter).to(dtype)
    hidden, weights = torch.randn(6, 32, requires_grad=True), torch.randn(6)
    assert sliced_head.has_sliced_lm_head(lm_head, hidden)
    logits = functional.linear(hidden, *(parameter.float() for parameter in lm_head.parameters()))
    both = module.lm_head_log_probs(model, hidden, ids), -functional.cross_entropy(logits, ids, reduction="none")
    torch.testing.assert_close(*both)
    torch.testing.assert_close(*(torch.autograd.grad(log_probs @ weights, hidden) for log_probs in both))
    torch.testing.assert_close(module.lm_head_loss(model, hidden, ids), -both[1].mean())
    assert module.lm_head_loss(model, hidden[:0], ids[:0]) == 0


@pytest.mark.parametrize("family", ["gemma2", "granite", "cohere"])
@pytest.mark.parametrize("is_frozen", [False, True])
def test_scaled_and_capped_logits_give_the_loss_of_transformers(family, is_frozen, monkeypatch):
    monkeypatch.setattr(module, "CHUNK_TARGETS", 5)
    model = small(family)
    model.lm_head.weight.requires_grad_(not is_frozen)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    assert has_chunked_loss(model)
    wanted = model(input_ids=IDS, labels=IDS).loss
    gradients = torch.autograd.grad(wanted, trained)
    for loss in (chunked_loss(model, IDS, input_ids=IDS), -module.target_log_probs(model, IDS, input_ids=IDS).mean()):
        torch.testing.assert_close(loss, wanted)
        torch.testing.assert_close(torch.autograd.grad(loss, trained), gradients)


def test_without_targets_loss_and_gradients_are_zero():
    model = small("llama")
    loss = chunked_loss(model, torch.full_like(IDS, IGNORED), input_ids=IDS)
    loss.backward()
    assert loss.item() == 0 and not any(parameter.grad.any() for parameter in model.parameters())


@pytest.mark.parametrize("segments", [None, (((0, 1), (-2, 3), (0, 1), (-2, 3), (1, 1)),) * 2])
def test_a_whole_model_computes_a_shared_prefix_once_for_the_same_loss(segments):
    model, batch, lengths = small("llama"), Batch(torch.tensor([[1, 2, 3, 4, 1, 2, 5, 6, 0]] * 2), segments), []
    wanted = model(input_ids=batch.tokens, labels=targets_of(batch.tokens, segments), **model_inputs(model, segments))
    model.get_input_embeddings().register_forward_pre_hook(lambda _, args: lengths.append(args[0].shape[1]))
    predictions = predictions_of(model, batch)
    torch.testing.assert_close(predictions.cross_entropy(), wanted.loss)
    torch.testing.assert_close(-predictions.log_probs().mean(), wanted.loss)
    assert lengths == [4 if segments else 9] * 2

"""The benchmark of late gradients computes the loss of separate examples, with weights of the given ages."""

import pytest
import torch
from benches.public_tasks import score_tokens
from benches.quality import late_gradients
from transformers import AutoConfig, AutoModelForCausalLM

EXAMPLES = [([1, 2, 3], [4, 5]), ([], [6, 7, 8]), ([9], [1])]


def tiny_model():
    torch.manual_seed(0)
    shape = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_hidden_layers": 2}
    return AutoModelForCausalLM.from_config(AutoConfig.for_model("gpt_neox", vocab_size=10, **shape))


def test_packed_examples_have_the_loss_of_separate_ones():
    model = tiny_model()
    assert late_gradients.mean_loss(model, EXAMPLES).item() == pytest.approx(score_tokens(model, EXAMPLES).loss)


def test_a_stage_computes_with_weights_of_its_age():
    model, seen = tiny_model(), []
    weights = [layer.mlp.dense_h_to_4h.weight for layer in model.base_model.layers]
    initial = [weight.detach().clone() for weight in weights]
    model.register_forward_pre_hook(lambda *_: seen.append(list(map(torch.equal, weights, initial, strict=True))))
    late_gradients.train(model, [EXAMPLES] * 3, [1, 0], is_full=True)
    assert seen == [[True, True], [True, False], [False, False]]

"""An embedding that computes in fp32 converts only the rows in use."""

import copy

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.model.compute import split_bf16
from swarm.model.compute.fp32_parts import use_fp32_parts
from swarm.model.structure import Structure, assume_structure

SIZES = {"hidden_size": 24, "intermediate_size": 8, "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 12}
IDS = torch.tensor([[5, 299, 5, 3], [5, 0, 7, 3]])


class LargestFp32(TorchDispatchMode):
    values = 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and result.dtype == torch.float32:
            self.values = max(self.values, result.numel())
        return result


@pytest.mark.parametrize("family", ["llama", "gemma2"])
@pytest.mark.parametrize("takes_rows", [True, False])
def test_rows_give_the_values_and_the_gradient_of_the_whole_table(family, takes_rows):
    config = AutoConfig.for_model(family, vocab_size=300, num_hidden_layers=1, pad_token_id=3, **SIZES)
    model = AutoModelForCausalLM.from_config(config)
    assume_structure(model, Structure(takes_compact_tables=takes_rows))
    table = model.get_input_embeddings()
    exact = copy.deepcopy(table)
    split_bf16.split_parameters([table.weight])
    exact.weight.data = split_bf16.read_all_fp32(table.weight).view_as(exact.weight)
    gradient = torch.randn(*IDS.shape, 24)
    wanted = exact(IDS)
    wanted.backward(gradient)

    use_fp32_parts(model, {"model.embed_tokens": torch.float32})
    with LargestFp32() as largest:
        found = table(IDS)
        found.backward(gradient)
    assert torch.equal(found, wanted)
    assert torch.equal(table.weight.grad, exact.weight.grad.bfloat16())
    assert (largest.values < table.weight.numel()) == takes_rows

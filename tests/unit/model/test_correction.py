"""A matrix that was trained on a rounded base keeps that training when it is rounded again."""

import hashlib

import pytest
import torch

from swarm.model.adapters.linear import FrozenLayer
from swarm.model.base import correction
from swarm.model.base.correction import corrected_matrix, were_rounded_before
from swarm.model.base.frozen_matrix import freeze_matrix, linear, values_of, with_correction
from swarm.model.lora import adapters_off, frozen_tensors, merge_adapters
from swarm.model.skeleton import build_skeleton
from swarm.model.stage_builder import build_stage
from tests.unit.model.support.test_adapter_layers import IDS, lora_run


def trained(rows=200, columns=144, size=0.01, kind="nf4"):
    """A matrix of rounded values, and a change of rank 4. All values are exact, so they are the same on every CPU."""
    generator = torch.Generator().manual_seed(0)

    def draw(*shape):
        return torch.randint(-64, 65, (3, *shape), generator=generator).sum(0) / 64

    change = draw(rows, 4) @ draw(4, columns)
    return values_of(freeze_matrix(draw(rows, columns), kind), torch.float32), change * (size / 2)


def decoded(matrix):
    return with_correction(values_of(matrix, torch.float32), matrix)


@pytest.mark.parametrize(
    ("kind", "size", "dtype"),
    [
        ("nf4", 0.003, torch.float32),
        ("nf4", 0.02, torch.float32),
        ("nf4", 0.02, torch.bfloat16),
        ("bf16", 0.0005, torch.float32),
    ],
)
def test_the_change_survives_where_plain_rounding_erases_it(kind, size, dtype, monkeypatch):
    base, change = trained(size=size, kind=kind)
    saved = (base + change).to(dtype)
    assert were_rounded_before([saved], kind)
    monkeypatch.setattr(correction, "VALUES_AT_ONCE", 1)  # several slices, whose rows do not end at a scale

    def kept(matrix):
        return float(((decoded(matrix) - base) * change).sum() / change.square().sum())

    assert kept(freeze_matrix(saved, kind)) < 0.5
    assert kept(corrected_matrix(saved, kind, 16)) == pytest.approx(1, abs=0.02)


def test_every_machine_gets_the_same_bits():
    matrix = corrected_matrix(sum(trained()), "nf4", 16)
    tensors = (matrix.values, matrix.scales, *matrix.correction)
    digest = hashlib.sha256(b"".join(one.contiguous().view(torch.uint8).numpy().tobytes() for one in tensors))
    assert digest.hexdigest()[:16] == "b9f9906a99f368ac", "stored runs name their base by such digests"


def test_a_product_does_not_depend_on_the_order_of_its_terms():
    left, right, order = torch.randn(8, 5000).exp(), torch.randn(5000, 8), torch.randperm(5000)
    assert torch.equal(correction._exact_product(left, right), correction._exact_product(left[:, order], right[order]))


@pytest.mark.parametrize("weight", [torch.zeros(8, 64), trained()[0], torch.ones(70, 3) / 3, torch.eye(64)[:1] / 3])
def test_a_matrix_with_little_or_nothing_to_correct_stays_as_it_is(weight):
    torch.testing.assert_close(decoded(corrected_matrix(weight, "nf4", 16)), weight, atol=1e-4, rtol=0)


def test_both_passes_include_the_correction():
    matrix, inputs = corrected_matrix(sum(trained(size=0.05)), "nf4", 16), torch.randn(2, 3, 144, requires_grad=True)
    found, wanted = linear(inputs, matrix, None), inputs @ decoded(matrix).T
    torch.testing.assert_close(found, wanted, atol=1e-4, rtol=0)
    gradients = [torch.autograd.grad(one.sum(), inputs)[0] for one in (found, wanted)]
    torch.testing.assert_close(*gradients, atol=1e-4, rtol=0)


@pytest.mark.parametrize("kind", ["nf4", "bf16"])
def test_ordinary_weights_and_unchanged_ones_need_no_correction(kind):
    by_head = torch.randn(256, 256) * torch.tensor([1.0, 30.0, 1.0, 30.0]).repeat_interleave(64)
    for weight in (torch.randn(256, 256), torch.randn(256, 256) ** 3, by_head, trained(kind=kind)[0]):
        assert not were_rounded_before([weight], kind)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("name", "base"), [("gpt2", "nf4"), ("mixtral", "nf4"), ("mixtral", "bf16"), ("mamba", "bf16")]
)
def test_the_correction_is_part_of_the_frozen_base_of_every_kind_of_layer(name, base):
    run = lora_run(name, base=base, correction_rank=32)
    model = build_stage(run, (0, 2)).model.eval()
    shapes = [{key: one.shape for key, one in frozen_tensors(each)} for each in (model, build_skeleton(run))]
    assert shapes[0] == shapes[1]
    for layer in model.modules():
        if isinstance(layer, FrozenLayer):
            layer.base_up *= 30
    with adapters_off(model):
        torch.testing.assert_close(model(input_ids=IDS).logits, merge_adapters(model)(input_ids=IDS).logits)

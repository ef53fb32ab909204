"""Whitened contributions: what changes in them, what stays, and in which rounds."""

import math
from dataclasses import replace

import pytest
import torch

from swarm.averaging.round.in_parts import ContributionEncoder
from swarm.averaging.state import outer_step, whitening
from swarm.averaging.state.contribution import OfferedContribution
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.codec import compress
from swarm.config import canonical_json
from swarm.errors import ConfigError
from swarm.model.fragments import FragmentSpec, TensorSpec
from tests.unit.codec.support import round_trip


def layout_of(tensor):
    return fragment_layout(FragmentSpec(0, (0, 1), (TensorSpec("w", tuple(tensor.shape), False),)))


def whitened_vector(layout, values, **options):
    return whitening.fit(layout, values, whitening.Whitening(**options))[0].apply(values)[:]


def whitened(tensor, **options):
    layout = layout_of(tensor)
    return dict(layout.views(whitened_vector(layout, layout.flatten({"w": tensor}), **options)))["w"]


def drawn(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("scale", [1.0, 1e-9])
@pytest.mark.parametrize("shape", [(40, 8), (8, 40), (8, 8), (5000, 8)])
def test_singular_values_become_even_and_their_vectors_and_the_norm_stay(shape, scale):
    left, _, right = torch.linalg.svd(drawn(*shape), full_matrices=False)
    singular = torch.arange(1.0, 9.0)
    result = whitened(scale * left * singular @ right) / scale
    after = left.T @ result @ right.T
    torch.testing.assert_close(after, after.diagonal().diag(), atol=1e-3, rtol=0)
    assert after.diagonal().min() > 0.85 * after.diagonal().max()
    torch.testing.assert_close(result.norm(), singular.norm(), atol=1e-3, rtol=0)


def test_a_large_matrix_is_whitened_in_groups_of_columns():
    matrix = drawn(40, 15)
    torch.testing.assert_close(
        whitened(matrix, columns=8), torch.cat([whitened(half) for half in matrix.chunk(2, 1)], 1)
    )


def test_small_matrices_of_one_shape_are_whitened_together_as_they_are_alone(monkeypatch):
    monkeypatch.setattr(whitening, "GRAM_VALUES", 3 * 8 * 8)
    scales = [1.0, 0.0, 1e-4, math.nan, 5.0]
    tensors = {f"wide{number}": scale * drawn(8, 40).roll(number) for number, scale in enumerate(scales)}
    tensors |= {"tall": drawn(40, 8), "vector": drawn(8)}
    specs = tuple(TensorSpec(name, tuple(tensor.shape), False) for name, tensor in tensors.items())
    layout = fragment_layout(FragmentSpec(0, (0, 1), specs))
    together = dict(layout.views(whitened_vector(layout, layout.flatten(tensors))))
    torch.testing.assert_close(together, {name: whitened(one) for name, one in tensors.items()}, equal_nan=True)


def in_fp64(tall):
    left, singular, right = torch.linalg.svd(tall.double(), full_matrices=False)
    even = singular / (singular**2 + whitening.DAMPING * singular.square().mean()).sqrt()
    return (left * (even * singular.norm() / even.norm()) @ right).float()


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "matrix",
    [
        drawn(300, 200) * torch.logspace(0, -3, 200),
        drawn(300, 3) @ drawn(3, 200),
        drawn(2500, 100) * (torch.arange(2500) % 9 == 1)[:, None],
        drawn(2500, 100) * (torch.arange(2500) < 20)[:, None],
    ],
    ids=["steep spectrum", "low rank", "sparse rows", "fewer changed rows than columns"],
)
@pytest.mark.parametrize("converges", [True, False])
def test_whitening_matches_an_exact_decomposition(matrix, converges, monkeypatch):
    eigh = torch.linalg.eigh

    def only_in_fp64(gram):
        if gram.dtype == torch.float32:
            raise torch.linalg.LinAlgError("failed to converge")
        return eigh(gram)

    monkeypatch.setattr(torch.linalg, "eigh", eigh if converges else only_in_fp64)
    wanted = in_fp64(matrix)
    for found in (whitened(matrix), whitened(matrix.T.contiguous()).T):
        assert (found - wanted).norm() < 2e-3 * wanted.norm()


def test_tokens_that_were_not_seen_stay_zero():
    embedding = drawn(100, 8)
    embedding[20:] = 0
    assert not whitened(embedding)[20:].any()


@pytest.mark.parametrize(
    "tensor",
    [
        drawn(9),
        drawn(2, 3, 4),
        torch.zeros(9, 4),
        drawn(90, 1) @ drawn(1, 40),
        1e-30 * drawn(9, 4),
        1e30 * drawn(9, 4),
        torch.full((9, 4), math.nan),
    ],
    ids=["vector", "no matrix", "zero", "rank 1", "tiny", "huge", "nan"],
)
def test_tensor_that_cannot_be_whitened_is_unchanged(tensor):
    torch.testing.assert_close(whitened(tensor), tensor, equal_nan=True, atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("share", [0.0, 0.5, 1.0])
@pytest.mark.parametrize(("whiten", "tokens", "changes"), [(False, 0, False), (True, 800, True), (True, 900, False)])
def test_the_share_of_feedback_stays_in_the_drift_and_the_last_round_is_plain(make_run, share, whiten, tokens, changes):
    run = make_run({"total_tokens": 1000}, tokens_per_round=100, whiten=whiten, error_feedback=share)
    drift = drawn(32, 8) * torch.logspace(0, -1, 8)
    layout = layout_of(drift)
    encoder = ContributionEncoder(run, layout, OfferedContribution("id", 1, 25, "", tokens, drift.flatten()), 2, bytes)
    offered = (whitened(drift) if changes else drift).flatten()
    sent = compress.decompress_values(encoder.encode(0, 1), 1, 0, 2)
    torch.testing.assert_close(sent, round_trip(offered, 0, 2)[1])
    left = drift.flatten() - encoder.sent().decode()[:]
    if changes:
        left = whitening.fit(layout, drift.flatten(), whitening.Whitening())[0].apply(left)[:]
    assert (left - share * (offered - sent)).norm() < 0.02 * (offered - sent).norm()


def test_runs_without_it_keep_their_ids_and_exact_runs_refuse_it(make_run):
    run = make_run({}, mode="sync", bits=32)
    assert b"whiten" not in canonical_json(run)
    with pytest.raises(ConfigError, match="whiten requires mode local"):
        replace(run, averaging=replace(run.averaging, whiten=True))


@pytest.mark.parametrize(("tokens", "length"), [(800, 2.5), (860, 1.0), (990, 1.0), (1010, 1.0)])
def test_only_whitened_rounds_take_the_long_outer_step(make_run, tokens, length):
    """The clock may open several short rounds near the end, and what was trained meanwhile comes after it."""
    run = make_run({"total_tokens": 1000}, tokens_per_round=100, whiten=True, outer_learning_rate=2.5)
    state = GlobalState(0, 8, tokens, torch.zeros(1), ())
    weights = outer_step.advance(run, state, {"a": 20}, -torch.ones(1), None).weights
    assert float(weights) == length


def test_no_uninitialized_memory_is_sent(monkeypatch):
    specs = (TensorSpec("bias", (10,), True), TensorSpec("zeros", (7, 5), False), TensorSpec("matrix", (9, 4), False))
    layout = fragment_layout(FragmentSpec(0, (0, 1), specs))
    values = layout.flatten({"bias": torch.ones(10), "zeros": torch.zeros(7, 5), "matrix": torch.eye(9, 4)})
    monkeypatch.setattr(torch, "empty_like", lambda tensor: torch.full_like(tensor, torch.nan))
    torch.testing.assert_close(whitened_vector(layout, values), values)

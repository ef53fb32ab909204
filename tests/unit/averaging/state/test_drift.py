"""What is compared with the global weights: working weights of any precision, told of before they are written."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch

from swarm.averaging.state.drift import Drift, GradientAccumulator, ShiftBuffers
from swarm.averaging.state.global_state import initial_state
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.ledger import Ledger
from swarm.averaging.state.vectors import LazyVector
from swarm.model.compute import split_bf16
from tests.unit.averaging.state.test_ledger import draw


def test_drift_works_with_half_precision_weights(layout: FragmentLayout) -> None:
    """A GPU may train in bfloat16: global weights stay fp32, and moving does not fail."""
    state = initial_state(0, draw(0), 1)
    parameters = {name: torch.nn.Parameter(v.bfloat16()) for name, v in layout.views(state.weights)}
    ledger = Ledger(state, Drift(layout, parameters))
    ledger.trained(3)
    contribution = ledger.contribute("a", 1)
    assert contribution.values.dtype == torch.float32 and float(contribution.values.abs().max()) < 0.02
    ledger.apply(replace(state, version=1, weights=state.weights + draw(1)), "a", included=True)
    ledger.write_pending_updates()
    assert torch.allclose(layout.flatten(parameters), draw(0) + draw(1), atol=0.06)
    assert ledger.state.weights.dtype == torch.float32


@pytest.mark.parametrize("halved", [False, True])
def test_bfloat16_rounding_error_stays_in_the_drift(layout: FragmentLayout, halved: bool) -> None:
    """With 8 further bits: what was learned comes out of the drift, and after a commit nothing is left that was not
    there. Nobody learns the rounding error of a start."""
    state = initial_state(0, draw(0), 1)
    parameters = {name: torch.nn.Parameter(v.clone()) for name, v in layout.views(state.weights)}
    if halved:
        split_bf16.split_parameters(parameters.values())
    ledger = Ledger(state, Drift(layout, parameters))
    limit = 2.0**-15 * state.weights.abs() + 1e-7 if halved else torch.full_like(state.weights, 1e-6)
    assert (ledger.contribute("start", 1).values.abs() <= limit).all()
    change = draw(1, 1e-3)
    for name, values in layout.views(change):
        split_bf16.add_fp32(parameters[name], values)
    ledger.trained(5)
    contribution = ledger.contribute("a", 1)
    assert ((contribution.values + change).abs() <= 2 * limit).all()
    new = replace(state, version=1, weights=state.weights + draw(2, 1e-3))
    ledger.apply(new, "a", included=True)
    ledger.write_pending_updates()
    left = ledger.contribute("b", 2).values
    assert (left.abs() <= 3 * limit).all(), "the part of the move that was rounded away, for the next round"
    moved = layout.flatten(parameters)
    assert ((moved + left - new.weights).abs() <= 1e-6).all(), "no more and no less than the distance"


def test_callback_runs_before_weights_are_written(layout: FragmentLayout) -> None:
    state = initial_state(0, draw(0), 1)
    parameters = {name: torch.nn.Parameter(v.clone()) for name, v in layout.views(state.weights)}
    seen: list[torch.Tensor] = []
    work = Drift(layout, parameters, lambda: seen.append(layout.flatten(parameters)))
    ledger = Ledger(state, work)
    ledger.trained(1)
    ledger.contribute("a", 1)
    assert not seen, "to contribute is to read"
    ledger.apply(replace(state, version=1, weights=draw(3)), "a", included=False)
    ledger.write_pending_updates()
    assert len(seen) == 1 and torch.equal(seen[0], state.weights)
    assert not torch.equal(layout.flatten(parameters), seen[0])
    sync: list[int] = []
    gradients = Ledger(state, GradientAccumulator(layout, parameters, lambda: sync.append(1)))
    gradients.apply(replace(state, version=1, weights=draw(3)), "a", included=False)
    assert sync == [1]


def test_a_parameter_may_have_more_dimensions_than_its_slot(layout: FragmentLayout) -> None:
    """The layout of a user's own loop has convolutions as matrices."""
    parameters = {name: torch.nn.Parameter(values.clone()[..., None]) for name, values in layout.views(draw(0))}
    drift = Drift(layout, parameters)
    drift.move(draw(0), draw(3))
    drift.write_pending_updates()
    assert torch.allclose(layout.flatten(parameters), draw(3), atol=1e-6)


def test_write_is_retried_after_running_out_of_memory(layout: FragmentLayout, monkeypatch: pytest.MonkeyPatch) -> None:
    """It was lost, while the books said otherwise: the next round then took back what the others had learned."""
    state = initial_state(0, draw(0), 1)
    parameters = {name: torch.nn.Parameter(v.clone()) for name, v in layout.views(state.weights)}
    ledger = Ledger(state, Drift(layout, parameters))
    ledger.apply(replace(state, version=1, weights=draw(3)), "a", included=False)
    written: list[torch.Tensor] = []
    add = split_bf16.add_fp32
    monkeypatch.setattr(split_bf16, "VALUES_AT_ONCE", 3)  # so memory runs out in the middle of a tensor
    monkeypatch.setattr(split_bf16, "is_cpu_fp32", lambda parameter: False)  # as on a GPU

    def full(parameter: torch.nn.Parameter, change: torch.Tensor, start: int) -> None:
        if written:
            raise torch.OutOfMemoryError
        written.append(change)
        add(parameter, change, start)

    monkeypatch.setattr(split_bf16, "add_fp32", full)
    with pytest.raises(torch.OutOfMemoryError):
        ledger.write_pending_updates()
    assert ledger.contribute("b", 2).values.abs().max() < 1e-6, "nothing was learnt here"
    monkeypatch.setattr(split_bf16, "add_fp32", add)
    ledger.write_pending_updates()
    assert torch.allclose(layout.flatten(parameters), draw(3), atol=1e-6)


@pytest.mark.parametrize("arithmetic", ["merge_base", "move"])
def test_an_inner_step_does_not_wait_for_the_arithmetic_of_a_round(layout, monkeypatch, arithmetic):
    state = initial_state(0, draw(0), 1)
    parameters = {name: v.clone() for name, v in layout.views(state.weights)}
    work = Drift(layout, parameters)
    ledger = Ledger(state, work)
    owner = work if arithmetic == "move" else ledger
    plain = getattr(owner, arithmetic)

    def step(change, tokens):
        with ledger.weights_lock:
            for name, values in layout.views(change):
                parameters[name] += values
            ledger.trained(tokens)

    def beside_a_step(*arguments):
        if not steps:
            steps.append(training.submit(step, draw(2), 7).result(timeout=20))
        return plain(*arguments)

    steps = []
    step(draw(1), 5)
    with ThreadPoolExecutor(1) as training, monkeypatch.context() as patch:
        patch.setattr(owner, arithmetic, beside_a_step)
        first = ledger.contribute("a", 1)
        ledger.apply(replace(state, version=1, weights=draw(3)), "a", included=True)
    second = ledger.contribute("b", 2)
    assert (first.tokens, second.tokens) == (5, 7)
    assert torch.allclose(first.values, -draw(1), atol=1e-5) and torch.allclose(second.values, -draw(2), atol=1e-5)


def test_with_a_shift_the_training_thread_reads_neither_state_nor_the_contribution(layout):
    def read_by_the_worker(values):
        def read(start, end):
            assert not is_writing
            return values[start:end]

        return LazyVector(len(values), read)

    is_writing = False
    parameters = {name: v.clone() for name, v in layout.views(draw(0))}
    drift = Drift(layout, parameters)
    drift.move(read_by_the_worker(draw(0)), read_by_the_worker(draw(1)), draw(1) - draw(0))
    drift.absorb(read_by_the_worker(draw(2)), 1)
    drift.move(read_by_the_worker(draw(1)), read_by_the_worker(draw(3)))
    is_writing = True
    drift.write_pending_updates()
    torch.testing.assert_close(layout.flatten(parameters), draw(3) + draw(2))


def test_a_shift_between_two_lazy_moves_counts_once(layout):
    parameters = {name: v.clone() for name, v in layout.views(draw(0))}
    drift = Drift(layout, parameters)
    drift.move(draw(0), draw(1))
    drift.move(draw(1), draw(2), draw(2) - draw(1))
    drift.move(draw(2), draw(3))
    drift.write_pending_updates()
    torch.testing.assert_close(layout.flatten(parameters), draw(3))


def test_shifts_that_wait_stay_within_their_memory():
    buffers = ShiftBuffers()
    buffers.max_bytes = 4 * 250
    waiting = [buffers.allocate(100) for _ in range(3)]
    assert [one is None for one in waiting] == [False, False, True]
    del waiting[0]
    assert buffers.allocate(150) is not None


@pytest.mark.parametrize("keeps_error", [False, True])
def test_a_sync_run_keeps_its_quantization_error_only_for_error_feedback(layout, keeps_error):
    gradients = GradientAccumulator(layout, {}, keeps_error=keeps_error)
    gradients.add(dict(layout.views(draw(1))), 10)
    gradients.absorb(0.75 * draw(1), 10)
    gradients.add(dict(layout.views(draw(2))), 10)
    torch.testing.assert_close(gradients.mean(), draw(2) + keeps_error * 0.25 * draw(1))

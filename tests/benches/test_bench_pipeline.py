"""The stages of `bench.py pipeline`, which compute at a given speed."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from benches.pipeline import bench, padded_peer
from benches.pipeline.padded_peer import Padded, Times

from swarm.cli.plan import with_known_shape
from swarm.config import load_run
from swarm.host.presets import run_file
from swarm.pipeline.span import SpanCompute
from tests.unit.pipeline.toy import HIDDEN, Toy, fragments_of, in_one_process, microbatches

NUM = 3


class Clock:
    """Sleeping is all that takes time."""

    def __init__(self) -> None:
        self.now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(padded_peer, "time", made)
    return made


def stage(kind: type[Any], first: int, end: int, *, forward_s: float = 1.0, backward_s: float = 2.0) -> Any:
    """Fragments [first, end) of a toy."""
    toy = Toy(NUM)
    toy.model.config = SimpleNamespace(get_text_config=lambda: SimpleNamespace(hidden_size=HIDDEN))
    fragments = {index: spec for index, spec in fragments_of(NUM).items() if first <= index < end}
    names = {tensor.name for spec in fragments.values() for tensor in spec.tensors}
    parameters = {name: values for name, values in toy.model.named_parameters() if name in names}
    made = kind(toy, fragments, parameters)
    type(made).times = Times(forward_s, backward_s)
    return made


def test_padded_computation_takes_the_requested_time(clock: Clock) -> None:
    texts = microbatches(4, seed=3)
    wanted, losses = in_one_process(NUM, texts)
    first, last = stage(Padded, 0, 1), stage(Padded, 1, 3)
    for key, tokens in enumerate(texts):
        began = clock.now_s
        values = first.forward(key, tokens, start=0, end=1, tokens=tokens.numel())
        assert clock.now_s == began + 1
        loss, gradient = last.loss(key, values, tokens, start=1, end=3)
        assert clock.now_s == began + 1 + 2 * (1 + 2), "two fragments, forward and backward"
        assert first.backward(key, gradient) is None
        assert clock.now_s == began + 1 + 6 + 2
        assert loss == pytest.approx(losses[key], rel=1e-6)
        first.gradients.accumulate(key)
        last.gradients.accumulate(key)
    for part in (first, last):
        for fragment in part.fragments:
            gradients, tokens = part.gradients.take(fragment)
            for name, values in gradients.items():
                assert torch.allclose(values * tokens, wanted[name], rtol=1e-4, atol=1e-6)


def test_slow_computation_is_not_padded_further(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    slow = stage(Padded, 0, 1)
    run = SpanCompute._run

    def slowly(*args: Any, **options: Any) -> torch.Tensor:
        clock.sleep(5)
        return run(*args, **options)

    monkeypatch.setattr(SpanCompute, "_run", slowly)
    (tokens,) = microbatches(1, seed=1)
    slow.forward(1, tokens, start=0, end=1, tokens=tokens.numel())
    assert clock.now_s == 5


def test_the_benchmark_has_four_stages() -> None:
    plans = bench.stages_of(with_known_shape(load_run(run_file("gpt-jt"))))
    assert [plan.fragment_span for plan in plans] == [(0, 7), (7, 14), (14, 21), (21, 28)]

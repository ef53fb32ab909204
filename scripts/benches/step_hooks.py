"""Lets a benchmark change how long the passes of a resident peer take."""

from collections.abc import Callable
from typing import Any


def wrap_passes(wrap: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None:
    """Replace `passes(step, batch)` by `wrap(passes)` in all steps. The update still comes last, so a round cannot see
    work for which a paced peer has yet to sleep."""
    from swarm.train.step.training_step import TrainingStep

    run = TrainingStep.run
    passes = wrap(lambda step, batch: run(step, batch, lambda complete: None))

    def run_in_two_halves(step: TrainingStep, batch: Any, update: Any) -> Any:
        assert step.offloading is None, "only a resident peer can be paced"
        result = passes(step, batch)
        if result.is_finite:
            update(step.fragments.keys())
        return result

    TrainingStep.run = run_in_two_halves

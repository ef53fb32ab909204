"""Makes the next version of a fragment from the result of a round, by the run's method (averaging/methods/)."""

from collections.abc import Mapping

import torch
from torch import Tensor

from swarm.averaging.methods import method_of
from swarm.averaging.methods.base import Method, RoundResult, descend, learning_rate
from swarm.averaging.state import contributor_history, credit, result_size
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.scaling import parallelism
from swarm.averaging.state.state_source import Window
from swarm.averaging.state.state_store import StateStore
from swarm.averaging.state.vectors import LazyVector, Vector
from swarm.config import RunConfig


def num_buffers(run: RunConfig) -> int:
    """Number of flat vectors of outer optimizer state."""
    return method_of(run).num_buffers


def inner_rate(run: RunConfig, swarm_tokens: int, history: ContributorHistory) -> float:
    """The scheduled learning rate, scaled for the recent contributors."""
    return method_of(run).inner_scale(history) * learning_rate(run, swarm_tokens)


def progress_of_commit(run: RunConfig, contributions: Mapping[str, int]) -> Mapping[str, int]:
    """What the tokens of each contribution add to the run's token count."""
    return method_of(run).pace.progress(contributions)


def advance(
    run: RunConfig,
    state: GlobalState,
    contributions: Mapping[str, int],
    average: Vector,
    layout: FragmentLayout,
    *,
    peaks: Tensor | None = None,
    store: StateStore | None = None,
) -> GlobalState:
    """The next version. It may overwrite `average`. `contributions`: peer id -> tokens that count; `peaks`:
    `result_size.block_peaks(average)`, if the caller has them already. A `store` may read `average` again
    later, so it must then be lazy."""
    progress = progress_of_commit(run, contributions)
    version = state.version + 1
    tokens = state.tokens + sum(progress.values())
    history: ContributorHistory = ()
    if run.averaging.method.has_inner_steps:
        history = contributor_history.updated_history(state.contributor_history, version, progress)
    restart = contributor_history.is_membership_shock(
        state.contributor_history, history, version=version, limit=run.averaging.momentum_restart
    )
    control = state.control
    if not run.averaging.method.is_exact:  # an exact mean has no size limit, and its states keep SHA-256
        control = control.model_copy(update={"chunk_hash": "blake3"})
        if contributions:
            peaks = result_size.block_peaks(average) if peaks is None else peaks
            control = control.model_copy(update={"result_size": result_size.usual_size(control.result_size, peaks)})
    method = method_of(run)
    trained = list(contributions.values())
    shell = state.with_vectors([torch.empty(0)])  # a step must not keep the vectors of its base alive

    def step(window: Window, start: int, end: int) -> Window:
        if run.is_buffer_fragment(state.fragment):  # the plain mean, since each peer has a whole estimate
            share = parallelism(trained) / max(1, len(trained)) if run.averaging.pace.sums_drifts else 1.0
            return descend(window[0], average[start:end].mul_(share)), *(buffer[:] for buffer in window[1:])
        result = RoundResult(average[start:end], trained, tokens, restart)
        part = layout if end - start == average.numel() else layout.window(start, end)
        weights, buffers = method.outer_step(shell.with_vectors(window), result, part)
        return weights, *buffers

    stepped = (store or StateStore()).next_vectors(state, step)
    credited = credit.with_commit(state.credit, progress, history, tokens)
    return GlobalState(state.fragment, version, tokens, stepped[0], tuple(stepped[1:]), history, credited, control)


def merge_base(run: RunConfig, layout: FragmentLayout, state: GlobalState) -> Vector:
    """Compute `Method.merge_base` by range."""
    method = method_of(run)
    if type(method).merge_base is Method.merge_base:
        return state.weights

    def read(start: int, end: int) -> Tensor:
        return method.merge_base(state.window(start, end), layout.window(start, end))[:]

    return LazyVector(layout.numel, read)


def hash_with_shift(old_base: Vector, new_base: Vector, new: GlobalState, *, out: Tensor) -> None:
    """Compute the digest of `new`, and `new_base - old_base` in the same pass. A state in files would repeat its outer
    steps for each of them."""
    for start, end in new.hashing_pass():
        old = old_base[start:end]  # first, since the new state follows from it
        torch.sub(new_base[start:end], old, out=out[start:end])

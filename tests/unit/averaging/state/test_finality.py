"""A final version, and the age at which work is stale."""

from dataclasses import replace

import pytest
import torch

from swarm.averaging.decisions.finality import is_final
from swarm.averaging.decisions.staleness import Position, is_stale
from swarm.averaging.state.control import NO_CONTROL, Amendment, Changes
from swarm.averaging.state.global_state import GlobalState

TOTAL = 100_000


def state(tokens, **changes):
    control = NO_CONTROL.with_changes(Changes(number=1, **changes), version=1, tokens=1) if changes else NO_CONTROL
    return GlobalState(0, 9, tokens, torch.zeros(1), (), control=control)


def amendment(**changes):
    return Amendment(changes=Changes(**{"number": 2, **changes}), signature="0" * 128)


@pytest.mark.parametrize(
    ("at", "newest", "final"),
    [
        (state(TOTAL - 1), None, False),
        (state(TOTAL), None, True),
        (state(5, is_stopped=True), None, True),
        (state(5), amendment(is_stopped=True), False),
        (state(TOTAL, total_tokens=2 * TOTAL), None, False),
        (state(TOTAL), amendment(total_tokens=2 * TOTAL), False),
        (state(TOTAL), amendment(learning_rate=0.1), True),
        (state(TOTAL), amendment(rollback_number=2), False),
        (state(5, is_stopped=True), amendment(), False),
        (state(5, is_stopped=True), amendment(number=1), True),
    ],
)
def test_a_version_is_final_until_the_owner_continues_or_rolls_back(make_run, at, newest, final):
    assert is_final(make_run({"total_tokens": TOTAL, "warmup_tokens": 0}), at, newest) is final


@pytest.mark.parametrize(
    ("versions", "tokens", "peers", "stale"),
    [
        (2, 2000, 1, False),
        (1, 5000, 1, True),
        (1, 5000, 8, False),
        (2, 10_000, 8, True),
        (65, 65, 1, True),
    ],
)
def test_staleness_is_measured_in_rounds_and_as_a_share_of_the_run(make_run, versions, tokens, peers, stale):
    many_steps = {"total_tokens": TOTAL, "warmup_tokens": 0, "sequence_length": 32, "batch_sequences": 1}
    run = make_run(many_steps, tokens_per_round=1000)
    run = replace(run, averaging=replace(run.averaging, adaptive=True))
    assert is_stale(run, Position(10, 20_000, peers), Position(10 + versions, 20_000 + tokens)) is stale
    assert is_stale(run, None, Position(0, 0))

"""A stage with more microbatches in flight than it can keep whole."""

import asyncio
import weakref

import pytest
import torch

from simulators.simulated_swarm import play
from swarm.pipeline.graph_store import GraphBudget
from tests.unit.pipeline.chains import Peer, World, finish, largest_error, sums
from tests.unit.pipeline.test_compute import NUM, held
from tests.unit.pipeline.toy import HIDDEN, LENGTH, in_one_process, microbatches

TOKENS = 2 * LENGTH
VALUES = torch.linspace(-1, 1, TOKENS * HIDDEN).view(2, LENGTH, HIDDEN)
ONE = GraphBudget(1, TOKENS, 0)


def middle_stage(budget, count=0):
    stage, parameters = held(1, 2)
    stage.graphs.budget = budget
    for key in range(count):
        forward(stage, key)
    return stage, parameters


def forward(stage, key):
    return stage.forward(key, VALUES, start=1, end=2, tokens=TOKENS)


def write(stage, parameters):
    stage.before_write()
    for parameter in parameters.values():
        parameter.data.mul_(2)


@pytest.mark.parametrize("budget", [GraphBudget(3, 99 * TOKENS, 0), GraphBudget(99, 3 * TOKENS, 0)])
def test_the_newest_graph_is_evicted_and_freed(budget):
    stage, _ = middle_stage(budget, 3)
    outputs = [weakref.ref(stage.graphs[key].parts[0].outputs) for key in range(3)]
    forward(stage, 3)
    assert [one() is None for one in outputs] == [False, False, True]


def test_an_evicted_graph_draws_the_same_dropout_masks():
    gradients = []
    for budget in (None, ONE):
        stage, _ = middle_stage(budget)
        stage.stage.model.blocks[1].register_forward_hook(lambda _, __, out: torch.nn.functional.dropout(out))
        torch.manual_seed(0)
        for key in range(3):
            forward(stage, key)
        gradients.append([stage.backward(key, VALUES) for key in range(3)])
    torch.testing.assert_close(*gradients)
    assert not torch.equal(gradients[1][0], gradients[1][1])


def test_old_weights_are_kept_only_within_the_budget():
    stage, parameters = middle_stage(GraphBudget(4, 4 * TOKENS, old_values=HIDDEN * (HIDDEN + 1)))
    for key in range(2):
        forward(stage, key)
        write(stage, parameters)
    assert [stage.graphs[key].is_evicted for key in range(2)] == [True, False]
    forward(stage, "current")
    evicted, old, current = (stage.backward(key, VALUES) for key in (0, 1, "current"))
    assert torch.equal(evicted, current) and not torch.equal(old, current)


def test_tokens_wait_for_the_verdict_and_gradients_are_used_once():
    stage, _ = middle_stage(ONE, 3)
    for key in range(3):
        stage.backward(key, VALUES)
    assert stage.gradients.targets(1) == 2 * (TOKENS - 2)
    early, tokens = stage.gradients.take(1)
    assert early and tokens == 0
    stage.gradients.accumulate(0)
    stage.forget(1)
    assert stage.gradients.take(1) == ({}, TOKENS)


def test_a_gradient_that_is_not_finite_is_not_added_early():
    stage, _ = middle_stage(ONE, 2)
    stage.backward(0, VALUES * torch.inf)
    stage.backward(1, VALUES)
    stage.forget(0)
    stage.gradients.accumulate(1)
    gradients, tokens = stage.gradients.take(1)
    assert tokens == TOKENS and gradients and all(one.isfinite().all() for one in gradients.values())


async def train(texts, *, delay_s, last_slots=32):
    world = World(NUM, seed=1, delay_s=delay_s)
    peers = [Peer(world, f"peer{index}", index, index + 1) for index in range(NUM)]
    for peer in peers:
        peer.compute.graphs.budget = ONE
    peers[-1].chain.max_in_flight = last_slots
    origin, until = peers[0].origin(texts, credit=32)
    began = asyncio.get_running_loop().time()
    await finish([(origin, until)])
    return world, origin.in_flight_limit.current, asyncio.get_running_loop().time() - began


@pytest.mark.nightly
def test_the_delay_decides_how_many_microbatches_are_in_flight():
    async def scenario():
        texts = microbatches(200, seed=1)
        _, few, _ = await train(texts, delay_s=0.001)
        world, many, seconds = await train(texts, delay_s=0.25)
        busy_share = 0.1 * len(texts) / seconds
        assert few < many and busy_share > 0.7
        assert largest_error(sums(world), in_one_process(NUM, texts)[0]) < 1e-5

    play(scenario())


@pytest.mark.slow
def test_a_full_stage_reduces_the_microbatches_in_flight():
    async def scenario():
        _, in_flight, _ = await train(microbatches(100, seed=1), delay_s=0.25, last_slots=2)
        assert in_flight <= 6

    play(scenario())

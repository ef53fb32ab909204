"""Seeded draws of training loops, alone and on two real peers, which are threads of this process."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from swarm.errors import ConfigError
from tests.swarm.loop_support import OPTIMIZERS, SCHEDULES, STEPS, Loop, Recipe
from tests.swarm.support import wait_until

pytestmark = pytest.mark.slow


def draw(seed):
    choice = random.Random(seed).choice
    return Recipe(
        optimizer=choice(list(OPTIMIZERS)),
        schedule=choice(list(SCHEDULES)),
        accumulation=choice(["none", "by hand", "accelerate"]),
        freezing=choice(["none", "always", "at first", "after wrapping", "moving average"]),
        dtype=choice([torch.float32, torch.bfloat16, torch.float64]),
        loss_scale=choice([1e-3, 1.0, 1e6]),
    )


SEEDS = (0, 1, 7, 10, 12, 13, 14, 20)
"""Together they draw every value"""
SHARED_SEEDS = (3, 7, 10, 12)
"""The same for accumulation, dtypes and the kinds of freezing that two peers allow"""


def train_in_rounds(loops, until):
    """These loops are so fast that they would end before their first round."""
    nodes = [loop.optimizer._peer.participant for loop in loops]
    for step in until:
        before = max(node.swarm_tokens() for node in nodes)
        for loop in loops:
            loop.train(step)
        wait_until(lambda old=before: min(node.swarm_tokens() for node in nodes) > old, timeout_s=60, what="a round")


@pytest.mark.nightly
@pytest.mark.parametrize("seed", SEEDS)
def test_alone_a_loop_ends_with_its_unwrapped_loss(seed, folder):
    plain, loop = Loop(draw(seed)).train(), Loop(draw(seed))
    assert plain.loss() < 0.9 * loop.loss()
    with loop.wrap(folder, private=seed % 2 == 0) as optimizer:
        train_in_rounds([loop], [15, 40])
        assert loop.train().step == STEPS and optimizer.is_finished
    assert loop.loss().item() == pytest.approx(plain.loss().item(), rel=1e-4)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", SHARED_SEEDS)
def test_two_peers_end_with_equal_models(seed, folder):
    owner, friend = Loop(draw(seed)), Loop(draw(seed), stride=-1)
    untrained = owner.loss()
    with owner.wrap(folder / "a") as first, friend.wrap(folder / "b", join=first.invite()) as second:
        # Steps that miss a round are added to the next one. Twelve of them would repeat most of this task's descent,
        # so that the final loss would depend on the timing of the rounds.
        train_in_rounds([owner, friend], range(4, 25, 4))
        # accelerate's state is global, so only one thread may train
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(second.finish, wait=True)
            with first:
                owner.train(2 * STEPS)
            waiting.result()
    assert first.position == STEPS and first.digest == second.digest
    assert len(first._peer.participant.outcome.states()[0].credit) == 2
    torch.testing.assert_close(owner.layers.state_dict(), friend.layers.state_dict(), rtol=0, atol=0)
    assert owner.loss() < untrained / 2


@pytest.mark.nightly
def test_with_a_friend_the_first_step_of_an_unshared_layer_is_refused(folder):
    owner, friend = Loop(Recipe(freezing="at first")), Loop(Recipe(freezing="at first"))
    with owner.wrap(folder / "a") as first, friend.wrap(folder / "b", join=first.invite()):
        train_in_rounds([owner], [8])
        with pytest.raises(ConfigError, match=r"layers\.0\.weight is trained but not shared"):
            friend.train()
    assert friend.step == 10


@pytest.mark.nightly
def test_a_friend_cannot_join_once_the_owner_has_trained_an_unshared_layer(folder):
    owner, friend = Loop(Recipe(freezing="at first")), Loop(Recipe(freezing="at first"))
    with owner.wrap(folder / "a") as first:
        owner.train(20)
        with pytest.raises(ConfigError, match=r"layers\.0\.weight is trained but not shared"):
            friend.wrap(folder / "b", join=first.invite())
        assert owner.train().step == STEPS

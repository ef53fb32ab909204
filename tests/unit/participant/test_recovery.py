"""A peer whose loss explodes: its own drift goes first, then the owner rolls back, and then it stops."""

import asyncio
import math

import pytest
import torch

from swarm.participant.amendment_keeper import LOAD_AGAIN_S, AmendmentKeeper
from swarm.participant.recovery import LOSS_WINDOW_STEPS, RECOVERED_STEPS, Recovery
from swarm.train.storage.amendment_file import kept_versions, load_amendment, next_amendment, save_amendment
from swarm.train.storage.checkpoint import Checkpoint, write_checkpoint
from tests.unit.averaging.live_swarm import OWNER, applier_of, play_live, state_of, warnings_of


def show(peer, recovery, loss, steps=LOSS_WINDOW_STEPS):
    for _ in range(steps):
        recovery.on_loss(loss)
    peer.process.context.run(recovery.poll, asyncio.get_running_loop().time())


@pytest.mark.parametrize("bad_loss", [math.nan, 9.0])
def test_divergence_warns_then_rolls_back_then_ends_the_peer(tmp_path, bad_loss):
    async def scenario(swarm):
        owner, other = await swarm.begin(2, seconds=25)
        recovery, keeper = Recovery(owner.averager, tmp_path), AmendmentKeeper(tmp_path, owner.averager)
        good, rate = state_of(owner), other.averager.learning_rate()
        write_checkpoint(tmp_path / "checkpoints", Checkpoint([good]), num_fragments=1)
        show(owner, recovery, 3.0)
        await asyncio.sleep(25)
        write_checkpoint(tmp_path / "checkpoints", Checkpoint([state_of(owner)]), num_fragments=1)
        owner.training = other.training = False

        show(owner, recovery, bad_loss)
        await asyncio.sleep(1)
        assert torch.equal(applier_of(owner).layout.flatten(owner.parameters), state_of(owner).weights)
        assert owner.averager.learning_rate() == pytest.approx(rate / 4, rel=1e-3)

        show(owner, recovery, bad_loss)
        await owner.process.context.run(asyncio.ensure_future, keeper.refresh())
        show(owner, recovery, bad_loss)
        assert recovery.error is None, "it waits for the rollback"
        await asyncio.sleep(15)
        show(owner, recovery, 3.0)
        for peer in (owner, other):
            assert torch.equal(state_of(peer).weights, good.weights)
            assert peer.averager.learning_rate() == pytest.approx(rate / 4, rel=1e-3)
        assert load_amendment(tmp_path).changes.rollback_version == good.version

        show(owner, recovery, bad_loss)
        assert "two rollbacks" in str(recovery.error)
        assert sum("diverged" in text for text in warnings_of(owner)) == 1

    play_live(scenario)


def test_single_bad_steps_are_tolerated_and_the_rate_recovers(tmp_path):
    async def scenario(swarm):
        [peer] = await swarm.begin(1, seconds=8)
        recovery = Recovery(peer.averager, tmp_path)
        show(peer, recovery, 3.0)
        show(peer, recovery, math.inf, steps=LOSS_WINDOW_STEPS // 2)
        assert not warnings_of(peer)
        show(peer, recovery, math.inf)
        assert peer.averager.rate_factor < 1
        show(peer, recovery, 3.0, steps=RECOVERED_STEPS)
        assert peer.averager.rate_factor == 1 and warnings_of(peer)[-1] == "training has recovered"

    play_live(scenario)


def test_the_owner_loads_the_weights_of_a_rollback_again_if_a_history_still_lacks_it(tmp_path):
    """It frees them some versions after the rollback, and may then move to the other side of a partition."""

    async def scenario(swarm):
        [owner] = await swarm.begin(1, seconds=6)
        known, good = owner.averager.context.amendments, state_of(owner)
        owner.rest()
        write_checkpoint(tmp_path / "checkpoints", Checkpoint([good]), num_fragments=1)
        save_amendment(tmp_path, next_amendment(OWNER, swarm.run, None, rollback=kept_versions(tmp_path, swarm.run)[0]))
        keeper = AmendmentKeeper(tmp_path, owner.averager)
        for _ in range(2):
            await keeper.refresh()
            assert known.earlier_states.pop(0).digest == good.digest
            await asyncio.sleep(LOAD_AGAIN_S)

    play_live(scenario)

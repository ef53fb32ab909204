"""A default learning rate that harms the model is lowered, and one that the user has chosen is not."""

import asyncio

import pytest
import torch

from swarm.checkpoint.amendment_file import next_amendment
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.checkpoint.scores.validation_record import ValidationRecord, write_validations
from swarm.evaluation.online.rate_watch import MAX_CUTS, RateWatch, describe_harm
from swarm.events import Validation
from swarm.home.run_store import RunStore
from swarm.store.references import NOT_HELD
from tests.unit.averaging.live_swarm import OWNER, STEP, play_live, state_of, warnings_of
from tests.unit.peer.health.test_recovery import Watched
from tests.unit.store.support import write_into

NOISE = [0.02, -0.02] * 6


def measured(loss, tokens=0, *, general=3.0, right=None, noise=NOISE):
    rows = {"loss": [250 * (loss + (one if tokens else 0)) for one in noise]}
    if right is not None:
        rows["reward"] = [1.0] * right + [0.0] * (40 - right)
    questions = 0 if right is None else 40
    return Validation(tokens, loss, right or 0, questions, targets=250 * len(noise), rows=rows, general_loss=general)


def rewarded(right, tokens=0):
    rows = {"reward": [1.0] * right + [0.0] * (40 - right)}
    return Validation(tokens, 1.0 + tokens, right, 40, reward=right / 40, rows=rows)


FIRST = measured(4.0)


@pytest.mark.parametrize(
    ("first", "result", "harm"),
    [
        (FIRST, measured(4.2, 1), "the held-out loss has risen from 4.00 to 4.20"),
        (FIRST.totals(), measured(4.2, 1).totals(), "the held-out loss"),  # as a later stage sees it
        (measured(4.0, noise=[0.0]), measured(4.2, 1, noise=[0.0]), "the held-out loss"),
        (FIRST, measured(4.06, 1), ""),
        (FIRST, measured(4.2, 1, noise=[1.0, -1.0] * 6), ""),
        (FIRST, measured(4.0, 1, general=3.4), "the loss on general text"),
        (FIRST, measured(3.0, 1, general=4.0), ""),
        (measured(4.0, right=25), measured(4.5, 1, right=28), ""),
        (measured(4.0, right=25), measured(4.5, 1), ""),
        (measured(4.0, right=25), measured(4.5, 1, right=5), "the held-out loss"),
        (rewarded(25), rewarded(22, 1), ""),
        (rewarded(25), rewarded(10, 1), "the reward has fallen"),
    ],
)
def test_only_a_clear_change_for_the_worse_is_harm(first, result, harm):
    found = describe_harm(first, result)
    assert found.startswith(harm) and bool(found) == bool(harm)


class Validating(Watched):
    def __init__(self, peer, parent):
        super().__init__(peer, parent)
        self.watch = RateWatch(self.averager, self.schedule, RunStore(self.folder))

    async def validate(self, loss):
        """Only the rollback changes the weights after this."""
        self.peer.training = True
        await asyncio.sleep(100)
        self.peer.training = False
        await asyncio.sleep(10)
        await self.peer.process.begin(self.watch.check(FIRST, measured(loss, self.averager.swarm_tokens())))
        await asyncio.sleep(10)

    @property
    def rate(self):
        return pytest.approx(self.schedule.learning_rate() / STEP, rel=0.05)


async def begin(swarm, folder, holds=((0,), (0,))):
    peers = [swarm.add(holds=one) for one in holds]
    for peer in peers:
        peer.training = False
    await asyncio.sleep(10)
    return [Validating(peer, folder) for peer in peers]


@pytest.mark.nightly
def test_harm_returns_all_peers_to_the_best_weights_with_a_third_of_the_rate(tmp_path):
    async def scenario(swarm):
        owner, friend = await begin(swarm, tmp_path)
        start = owner.save()
        await owner.validate(4.3)
        assert torch.equal(state_of(friend.peer).weights, start.weights) and friend.rate == 1 / 3
        assert "from 4.00 to 4.30. The run returns to earlier weights" in warnings_of(owner.peer)[-1]

        await owner.validate(3.97)
        good = owner.save()
        await owner.validate(4.3)
        assert torch.equal(state_of(friend.peer).weights, good.weights) and friend.rate == 1 / 9

        for _ in range(MAX_CUTS):
            await owner.validate(4.3)
        assert friend.rate == 3**-MAX_CUTS

    play_live(scenario, default_rate=STEP)


@pytest.mark.slow
def test_every_stage_returns_to_its_own_checkpoint(tmp_path):
    async def scenario(swarm):
        owner, friend = await begin(swarm, tmp_path, holds=[(0,), (1,)])
        starts = [state_of(owner.peer), friend.save()]
        first = Checkpoint(starts, notes=NOT_HELD)  # as the starter of a model from a folder has it
        write_into(RunStore(owner.folder).checkpoints, first, num_fragments=2)
        friend.peer.training = True
        await asyncio.sleep(100)
        friend.peer.training = False
        await owner.validate(4.3)
        for one, start in zip((owner, friend), starts, strict=True):
            assert one.is_rolled_back and torch.equal(state_of(one.peer).weights, start.weights)

    play_live(scenario, default_rate=STEP, fragments=2, join="invite")


@pytest.mark.slow
def test_without_a_checkpoint_the_rate_is_lowered_once(tmp_path):
    async def scenario(swarm):
        [owner] = await begin(swarm, tmp_path, holds=[(0,)])
        for _ in range(3):
            await owner.validate(4.3)
        assert owner.rate == 1 / 3 and not owner.is_rolled_back

    play_live(scenario, default_rate=STEP)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("why", ["edited", "amended", "gain", "gain before a restart", "late"])
def test_the_rate_is_left_alone(tmp_path, why):
    async def scenario(swarm):
        [owner] = await begin(swarm, tmp_path, holds=[(0,)])
        owner.save()
        if why == "amended":
            owner.averager.amendment_exchange.take(next_amendment(OWNER, swarm.run, None, learning_rate=STEP))
        elif why == "gain":
            await owner.validate(3.5)
        elif why == "gain before a restart":
            store, better = RunStore(owner.folder), measured(3.5, 100)
            write_validations(store, ValidationRecord("", FIRST, better, better, (FIRST, better)))
            owner.watch = RateWatch(owner.averager, owner.schedule, store)
        elif why == "late":
            owner.averager.total_tokens = lambda: 3 * owner.averager.swarm_tokens() // 2 or 10**9
        await owner.validate(4.3)
        assert not owner.averager.changes().rate_cuts and not warnings_of(owner.peer)

    play_live(scenario, default_rate=2 * STEP if why == "edited" else STEP)


@pytest.mark.nightly
def test_a_friend_lowers_its_own_rate_only_while_the_owner_is_away(tmp_path):
    async def scenario(swarm):
        owner, friend = await begin(swarm, tmp_path)
        await friend.validate(4.3)
        assert friend.rate == 1

        owner.peer.kill()
        await asyncio.sleep(120)
        await friend.validate(4.3)
        assert friend.rate == 1 / 3

        exchange = friend.averager.amendment_exchange
        lowered = next_amendment(OWNER, swarm.run, None, learning_rate=STEP / 3, rate_cuts=1)
        exchange.take(lowered)
        await friend.validate(4.0)
        assert friend.rate == 1 / 3
        exchange.take(next_amendment(OWNER, swarm.run, lowered, learning_rate=2 * STEP))
        await friend.validate(4.0)
        assert friend.rate == 2

    play_live(scenario, default_rate=STEP)

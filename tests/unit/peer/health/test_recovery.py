"""A peer whose loss explodes pauses alone. If most peers see that, all pause and the owner rolls the run back."""

import asyncio
import math

import pytest
import torch

from swarm.averaging.gate import Reason
from swarm.checkpoint.amendment_file import kept_versions, load_amendment, next_amendment, save_amendment
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.config import RunConfig
from swarm.config.data import PhaseConfig
from swarm.home.run_store import RunStore
from swarm.network.wire.records import LossRecord
from swarm.peer.health.amendment_keeper import LOAD_AGAIN_S, AmendmentKeeper
from swarm.peer.health.loss_watch import LossWatch
from swarm.peer.health.recovery import ALONE, COLLAPSED, FIRST_PAUSE_S, NO_CHECKPOINT, RECOVERED_STEPS, LossRecovery
from swarm.train.schedule import TrainingSchedule
from tests.unit.averaging.live_swarm import OWNER, applier_of, play_live, state_of, warnings_of
from tests.unit.store.support import write_into


class Watched:
    """A simulated peer with a `LossRecovery`. Its loss is `loss` until a rollback, and then `restored_loss`."""

    def __init__(self, peer, parent, *, loss=3.0, text=""):
        self.peer = peer
        self.averager = peer.averager
        self.loss = loss
        self.restored_loss = 3.0
        self.folder = parent / peer.name
        self.folder.mkdir(exist_ok=True)
        self.schedule = TrainingSchedule(peer.averager)
        self.recovery = LossRecovery(peer.averager, self.schedule, self.folder, text)
        status = peer.status
        peer.status = lambda: status().model_copy(update={"health": self.recovery.health})
        peer.process.begin(self._run())

    @property
    def is_rolled_back(self):
        return state_of(self.peer).control.changes.rollback_number > 0

    def save(self):
        saved = Checkpoint(self.averager.states())
        write_into(self.folder / "checkpoints", saved, num_fragments=self.averager.context.run.fragments)
        return state_of(self.peer)

    def show(self, loss, steps, *, later_s=0.0):
        for _ in range(steps):
            self.recovery.on_loss(loss)
        self.peer.process.context.copy().run(self.recovery.poll, asyncio.get_running_loop().time() + later_s)

    async def _run(self):
        keeper = AmendmentKeeper(RunStore(self.folder), self.averager)
        while True:
            reads = 0 in self.peer.holds and self.averager.gate.may_read()
            self.show(self.restored_loss if self.is_rolled_back else self.loss, 10 * reads)
            if self.averager.gate.is_held_for(
                Reason.DIVERGED
            ):  # for good, so that tests can compare the restored weights
                self.peer.training = False
            await keeper.refresh()
            await asyncio.sleep(1)


async def watch(swarm, count, folder):
    watched = [Watched(peer, folder) for peer in await swarm.begin(count, seconds=20)]
    await asyncio.sleep(3)
    return watched


async def collapse(*watched, loss=9.0, seconds=20):
    for one in watched:
        one.loss = loss
    await asyncio.sleep(seconds)


@pytest.mark.parametrize(
    ("losses", "is_high"),
    [
        pytest.param([10.4] * 20 + [3] * 100 + [9] * 5, True, id="from scratch"),
        pytest.param([10.4] * 20 + [3] * 100 + [7] * 5, True, id="to token frequencies"),
        pytest.param([3 + step / 100 for step in range(500)], True, id="slowly"),
        pytest.param([math.nan] * 5, True, id="never finite"),
        pytest.param([3] * 20 + [math.inf] * 4, False, id="few skipped steps"),
        pytest.param([7] * 100 + [1] * 20 + [7] * 9, False, id="easy document"),
        pytest.param([0.1] * 100 + [4.5] * 9, False, id="new text after a memorized one"),
    ],
)
def test_losses_are_judged_against_the_best_one(losses, is_high):
    watched = LossWatch(LossRecord())
    for loss in losses:
        watched.add(loss, 0)
    assert watched.is_high == is_high


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("loss", "join"), [(math.nan, "open"), (9.0, "invite")])
def test_collapse_is_rolled_back_to_the_last_good_checkpoint(tmp_path, loss, join):
    async def scenario(swarm):
        owner, other = await watch(swarm, 2, tmp_path)
        good = owner.save()
        await asyncio.sleep(3)
        rate = other.schedule.learning_rate()
        await collapse(owner, other, loss=5.0)
        assert owner.save().version > good.version
        await collapse(owner, other, loss=loss)
        for one in (owner, other):
            assert torch.equal(state_of(one.peer).weights, good.weights)
            assert one.schedule.learning_rate() == pytest.approx(rate / 4, rel=1e-3)
            assert one.averager.gate.may_read()
        assert load_amendment(RunStore(owner.folder)).changes.rollback_version == good.version

        for one in (owner, other):
            one.restored_loss = math.nan
        await asyncio.sleep(40)
        assert "two rollbacks" in str(owner.recovery.error)
        assert other.recovery.error is None

    play_live(scenario, join=join)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("count", "faulty"), [(3, 0), (3, 1), (2, 0)])
def test_faulty_peer_pauses_alone_even_if_it_owns_the_run(tmp_path, count, faulty):
    async def scenario(swarm):
        peers = await watch(swarm, count, tmp_path)
        peers[0].save()
        broken = peers.pop(faulty)
        await collapse(broken, seconds=10)
        assert not broken.averager.gate.may_read() and warnings_of(broken.peer)[-1] == ALONE
        working = applier_of(broken.peer).layout.flatten(broken.peer.parameters)
        assert torch.allclose(working, state_of(broken.peer).weights)
        assert not any(not one.averager.gate.may_read() or one.averager.changes().number for one in peers)

        broken.show(3.0, 0, later_s=FIRST_PAUSE_S)
        assert broken.averager.gate.may_read() and broken.schedule.is_recovering
        broken.show(3.0, RECOVERED_STEPS + 5)
        assert not broken.schedule.is_recovering and warnings_of(broken.peer)[-1] == "training has recovered"

    play_live(scenario, join="invite")


@pytest.mark.slow
def test_friends_wait_for_a_sleeping_owner_who_then_uses_their_newer_checkpoint(tmp_path):
    async def scenario(swarm):
        owner, first, second = await watch(swarm, 3, tmp_path)
        old = owner.save()
        owner.peer.kill()
        await asyncio.sleep(60)
        good = first.save()
        assert good.version > old.version
        await asyncio.sleep(20)
        await collapse(first, second)
        for one in (first, second):
            one.show(9.0, 0, later_s=8 * 3600)
            assert (
                not one.averager.gate.may_read() and COLLAPSED in warnings_of(one.peer) and one.recovery.error is None
            )
        returned = swarm.restart(owner.peer)
        returned.training = False
        await asyncio.sleep(10)
        owner = Watched(returned, tmp_path, loss=9.0)
        await asyncio.sleep(25)
        for one in (owner, first, second):
            assert torch.equal(state_of(one.peer).weights, good.weights) and one.averager.gate.may_read()

    play_live(scenario, join="invite")


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("owners_fragment", [0, 1])
def test_stages_are_rolled_back_from_their_own_checkpoints(tmp_path, owners_fragment):
    async def scenario(swarm):
        peers = [swarm.add(holds=(owners_fragment,)), swarm.add(holds=(1 - owners_fragment,))]
        await asyncio.sleep(10)
        owner, friend = stages = [Watched(peer, tmp_path) for peer in peers]
        good = [one.save() for one in stages]
        hidden = (friend.folder / "checkpoints").rename(tmp_path / "hidden")
        await asyncio.sleep(40)
        assert all(state_of(peer).version > state.version for peer, state in zip(peers, good, strict=True))
        await collapse(*stages, seconds=10)
        assert warnings_of(owner.peer)[-1] == NO_CHECKPOINT
        hidden.rename(friend.folder / "checkpoints")
        await asyncio.sleep(30)
        for one, state in zip(stages, good, strict=True):
            assert torch.equal(state_of(one.peer).weights, state.weights) and one.averager.gate.may_read()

    play_live(scenario, join="invite", fragments=2)


@pytest.mark.parametrize(("text", "pauses"), [("", True), ("another language", False)])
def test_newcomer_is_judged_by_the_best_loss_on_the_same_text(tmp_path, text, pauses):
    async def scenario(swarm):
        await watch(swarm, 1, tmp_path)
        newcomer = Watched(swarm.add(), tmp_path, loss=9.0, text=text)
        await asyncio.sleep(15)
        assert newcomer.averager.gate.may_read() != pauses

    play_live(scenario, join="invite")


def test_best_loss_survives_a_restart(tmp_path):
    async def scenario(swarm):
        [owner] = await watch(swarm, 1, tmp_path)
        owner.peer.kill()
        owner = Watched(swarm.restart(owner.peer), tmp_path, loss=9.0)
        await asyncio.sleep(10)
        assert "no good checkpoint" in str(owner.recovery.error)

    play_live(scenario)


def test_strangers_cannot_vote_an_open_run_into_a_rollback(tmp_path):
    async def scenario(swarm):
        owner, *strangers = await watch(swarm, 3, tmp_path)
        owner.save()
        await collapse(*strangers)
        assert owner.averager.gate.may_read() and not owner.averager.changes().number

    play_live(scenario)


def test_the_owner_loads_the_weights_of_a_rollback_again_if_a_history_still_lacks_it(tmp_path):
    """It frees them some versions after the rollback, and may then move to the other side of a partition."""

    async def scenario(swarm):
        [owner] = await swarm.begin(1, seconds=6)
        known, good = owner.averager.context.amendments, state_of(owner)
        owner.rest()
        write_into(tmp_path / "checkpoints", Checkpoint([good]), num_fragments=1)
        save_amendment(
            RunStore(tmp_path),
            next_amendment(OWNER, swarm.run, None, rollback=kept_versions(RunStore(tmp_path), swarm.run)[0]),
        )
        keeper = AmendmentKeeper(RunStore(tmp_path), owner.averager)
        for _ in range(2):
            await keeper.refresh()
            assert known.earlier_states.pop(0).digest == good.digest
            await asyncio.sleep(LOAD_AGAIN_S)

    play_live(scenario)


@pytest.mark.parametrize(
    "phase",
    [PhaseConfig(objective="ul2r", mixture={"a": 1.0}), PhaseConfig(objective="causal", mixture={"a": 1.0, "b": 1.0})],
)
def test_hard_rows_of_a_mixture_are_no_collapse(tmp_path, monkeypatch, phase):
    """With steps of one row, SmolLM2-135M discarded 85 % of its work on UL2."""

    async def scenario(swarm):
        peer = Watched(swarm.add(), tmp_path)
        peer.averager.gate.hold(Reason.OTHER_TEXTS)  # it gets only the losses below
        monkeypatch.setattr(RunConfig, "all_phases", lambda run: [phase])
        assert peer.averager.context.run.train.batch_sequences < 8
        await asyncio.sleep(3)
        for _ in range(20):
            peer.show(3.5, 6)
            peer.show(9.0, 6)
        assert not warnings_of(peer.peer)
        peer.show(10.5, 64)
        assert "diverged" in warnings_of(peer.peer)[0]

    play_live(scenario)

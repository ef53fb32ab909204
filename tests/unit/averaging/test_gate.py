"""The gate stops training for as long as any reason is held, and explains the wait."""

import asyncio
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from swarm.averaging.gate import Gate, Reason
from swarm.averaging.status_waits import StatusWaits
from swarm.network.wire.records import Status, Tip
from swarm.peer.reports import report
from swarm.train.meter import TrainingMeter
from swarm.train.stage_steps import AdaptiveSteps, StageSteps, SyncSteps
from swarm.train.trainer import Trainer

STILL_SERVES = [
    Reason.DIVERGED,
    Reason.FULL_DISK,
    Reason.OTHER_TEXTS,
    Reason.OVERDUE_ROUND,
    Reason.STALLED_STAGE,
    Reason.COMPLETE,
]
TIP = Tip(version=1, digest="a" * 64, tokens=7)


def status_of(**fields):
    return Status(run_id="run-" + "0" * 12, name="ada", role="trainer", **fields)


@pytest.mark.parametrize("reason", Reason)
def test_every_reason_stops_the_reading_and_only_some_stop_the_serving(reason):
    gate = Gate()
    gate.hold(reason)
    assert (gate.may_read(), gate.may_serve()) == (False, reason in STILL_SERVES)
    gate.release(reason)
    assert gate.may_read() and gate.may_serve()


def test_the_gate_opens_only_when_every_reason_is_taken_back():
    gate = Gate()
    gate.hold(Reason.FULL_DISK)
    gate.hold(Reason.FULL_DISK)
    gate.hold(Reason.BEHIND)
    gate.release(Reason.DIVERGED)
    gate.release(Reason.BEHIND)
    assert gate.may_serve() and not gate.may_read()
    gate.hold_if(False, Reason.FULL_DISK)
    assert gate.may_read()


def test_the_first_reason_that_has_a_text_explains_the_wait():
    gate = Gate()
    gate.hold(Reason.OTHER_TEXTS)
    assert gate.explanation() == ""
    gate.hold(Reason.OVERDUE_ROUND, "for a round")
    assert gate.explanation() == "for a round"
    gate.hold(Reason.RETURNING, "for ada")
    gate.hold(Reason.RETURNING, "for bob")
    assert gate.explanation() == "for bob"


def test_threads_do_not_lose_each_others_reasons():
    gate = Gate()

    def toggle(reason):
        for number in range(201):
            gate.hold_if(number % 2 == 0, reason)

    threads = [threading.Thread(target=toggle, args=[reason]) for reason in Reason]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(map(gate.is_held_for, Reason))


@pytest.mark.parametrize("reason", Reason)
def test_the_user_is_shown_the_text_of_any_reason(reason):
    gate = Gate()
    gate.hold(reason, "for a test")
    context = SimpleNamespace(run=SimpleNamespace(fragments=1))
    averager = SimpleNamespace(gate=gate, context=context, held=lambda: [0], last_holders=SimpleNamespace(awaited={}))
    own = status_of(tips=[TIP], serving=[0, 1])
    peer = SimpleNamespace(trainer=TrainingMeter(), averager=averager)
    activity = report.waiting_activity(averager, own, {}, [])
    activity = activity or report.ProgressReporter()._activity_of(peer, own, is_idle=False)
    assert (activity.state, activity.text) == ("waiting", "for a test")


@pytest.mark.parametrize("reason", [None, Reason.NO_SEAT, Reason.FULL_DISK])
def test_a_whole_peer_reads_only_while_the_gate_is_open(reason):
    trainer, stream = mock.Mock(_gate=Gate()), mock.Mock()
    trainer._averager.is_complete.return_value = False
    if reason is not None:
        trainer._gate.hold(reason)
    Trainer._step_or_wait(trainer, stream)
    assert stream.next_batch.called == (reason is None) != trainer._idle.called


def test_a_lone_peer_takes_no_step_beyond_the_end_until_the_run_is_extended():
    trainer, stream = mock.Mock(_gate=Gate()), mock.Mock()
    for is_complete in (True, False):
        trainer._averager.is_complete.return_value = is_complete
        Trainer._step_or_wait(trainer, stream)
        assert stream.next_batch.called != is_complete


class HasRead(Exception):
    pass


@pytest.mark.parametrize("steps_class", [StageSteps, AdaptiveSteps, SyncSteps])
def test_a_first_stage_reads_only_while_the_gate_is_open(steps_class, make_run):
    stream = mock.Mock(may_wait=False, **{"next_batch.side_effect": HasRead})

    async def run(until):
        if not until():
            stream.next_batch(1)

    async def scenario():
        averager = SimpleNamespace(gate=Gate(), states=list)
        averager.gate.hold(Reason.FULL_DISK)
        origin = mock.AsyncMock(run=run, stream=stream, is_ending=False)
        steps = steps_class(make_run(), mock.Mock(), mock.Mock(), averager, mock.Mock())
        sending = asyncio.create_task(steps.originate(origin))
        await asyncio.sleep(0.01)
        assert not sending.done()
        averager.gate.release(Reason.FULL_DISK)
        with pytest.raises(HasRead):
            await sending

    asyncio.run(scenario())


@pytest.mark.parametrize("reason", [Reason.STALLED_STAGE, Reason.UNTRUSTED_PEERS])
def test_a_wait_for_other_peers_ends_when_they_fall_silent(reason):
    gate = Gate()
    held = SimpleNamespace(served=lambda: [0], followed_states=lambda: [None])
    sources = SimpleNamespace(lacks_trusted_holder=lambda state: reason is Reason.UNTRUSTED_PEERS)
    waits = StatusWaits(gate, held, sources)
    waits.review({"ada": status_of(tips=[None, TIP], stalled=reason is Reason.STALLED_STAGE)})
    assert gate.is_held_for(reason)
    waits.update_gate({})
    assert gate.may_read()

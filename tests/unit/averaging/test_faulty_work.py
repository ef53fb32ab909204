"""One of five simulated peers begins to send noise, or to count too many tokens."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from swarm.averaging.catch_up.ask_credit import SwarmCredit
from swarm.network.wire.records import Health, LossRecord
from swarm.peer.health import device_watch
from swarm.train.checks.device_check import DeviceFull
from tests.unit.averaging.live_swarm import play_live, state_of, warnings_of


async def rounds(owner, count):
    wanted = state_of(owner).version + count
    while state_of(owner).version < wanted:
        await asyncio.sleep(1)


async def with_noise(swarm):
    owner, *_, ada = await swarm.begin(5)
    assert not warnings_of(owner)
    ada.learns[0] *= torch.randn(len(ada.learns[0]), generator=torch.Generator().manual_seed(0)).sign()
    return owner, ada


def test_a_full_device_is_checked_again_later(tmp_path, monkeypatch):
    outcomes = [DeviceFull("it is full"), ""]
    monkeypatch.setattr(device_watch, "repeat_check", mock.Mock(side_effect=outcomes))
    events, now = [], [0.0]
    context = mock.Mock(rosters={}, emit=events.append, schedule_at_boundary=lambda check: check())
    averager = mock.Mock(context=context)
    watch = device_watch.DeviceWatch(averager, torch.device("cpu"), weights="auto", home=tmp_path, clock=lambda: now[0])
    for waited_s, count in (0, 1), (1, 1), (device_watch.FULL_DEVICE_WAIT_S, 2), (1e6, 2):
        now[0] += waited_s
        watch.poll()
        assert len(events) == count and watch.error is None
    assert "try again later" in events[0].text and "has passed" in events[1].text


@pytest.mark.slow
def test_noise_is_named_and_unconfirmed_but_keeps_its_credit(tmp_path, monkeypatch):
    checks = []
    monkeypatch.setattr(device_watch, "repeat_check", lambda *arguments: checks.append(arguments) or "it is too hot")

    async def scenario(swarm):
        owner, ada = await with_noise(swarm)
        watch = device_watch.DeviceWatch(ada.averager, torch.device("cpu"), weights="auto", home=tmp_path)
        for _ in range(10):
            watch.poll()
            await rounds(owner, 1)
        state = state_of(owner)
        [warning] = warnings_of(owner)
        assert "updates of p4 " in warning and warning.endswith(f"swarm remove {ada.id}")
        assert 0 < state.control.agreement.unconfirmed[ada.id] < state.credit[ada.id] > 0.8 * state.credit[owner.id]
        assert len(checks) == 1 and watch.error.summary == "the CPU has failed its self-check (it is too hot)"
        assert not any(map(warnings_of, swarm.peers[1:4]))
        context = swarm.peers[1].averager.context
        asked = SwarmCredit(context.endpoint, context.directory, 1)
        await asked.refresh({})
        assert asked.flagged() == [ada.id] == list(asked.unconfirmed())

    play_live(scenario, join="invite")


@pytest.mark.nightly
def test_nobody_is_judged_while_a_peer_reads_a_text_of_its_own():
    async def scenario(swarm):
        owner, ada = await with_noise(swarm)
        for peer in swarm.peers:
            health = Health(record=LossRecord(scope="own" if peer is ada else ""), verdict="normal", rollback=0)
            peer.status = lambda usual=peer.status, health=health: usual().model_copy(update={"health": health})
        await rounds(owner, 12)
        assert not warnings_of(owner) and not state_of(owner).control.agreement.unconfirmed

    play_live(scenario, join="invite")


@pytest.mark.slow
def test_a_tenfold_count_earns_no_more_than_a_right_one():
    async def scenario(swarm):
        owner, *_ = await swarm.begin(4)
        ada = swarm.add(tokens=1000)
        await rounds(owner, 4)
        before = state_of(owner).credit
        await rounds(owner, 20)
        earned = {peer_id: tokens - before[peer_id] for peer_id, tokens in state_of(owner).credit.items()}
        assert earned[ada.id] < 2 * earned[owner.id]
        assert any("p4 " in text and "counts far more tokens" in text for text in warnings_of(owner))

    play_live(scenario, tokens_per_round=12_800)


def test_the_device_is_timed_once_seats_go_by_speed(tmp_path):
    context = SimpleNamespace(
        run=SimpleNamespace(fragments=2),
        rosters={0: None},
        flops=0.0,
        record_flops=lambda flops: setattr(context, "flops", flops),
        work_report=SimpleNamespace(is_flagged=False),
        schedule_at_boundary=lambda function: function(),
    )
    averager = SimpleNamespace(context=context, held=lambda: [0])
    watch = device_watch.DeviceWatch(averager, torch.device("cpu"), weights="auto", home=tmp_path)
    watch.poll()
    assert context.flops == 0
    context.rosters[0] = SimpleNamespace(by_speed=True)
    watch.poll()
    assert context.flops > 0

"""Catching up where a download takes many rounds, and no peer has memory for old states or results."""

import asyncio
from dataclasses import replace

import pytest
import torch

from simulators.week.sizes import SIZES, real_run
from simulators.week.swarm import HOUR, MINUTE, play
from swarm.averaging.catch_up import donor
from swarm.events import Activity
from swarm.host.hardware.retention import MINIMAL_RETENTION
from swarm.peer import leave

pytestmark = pytest.mark.slow

FRAGMENT_VALUES = 2**22
STATE_BYTES = 2 * 5 * FRAGMENT_VALUES
"""In a download: 40 bits per parameter"""
MBIT = 1.5
LINE_S = 8 * STATE_BYTES / (MBIT * 1e6)
"""The time in which one idle line sends the state"""


def tell(story, *, max_round_s=30, version=0, total_tokens=None, **options):
    async def resumed(swarm):
        swarm.version = version
        await story(swarm)

    real = real_run(SIZES["124M"])
    run = replace(real.run, fragments=2, averaging=replace(real.run.averaging, max_round_s=max_round_s))
    if total_tokens:
        run = replace(run, train=replace(run.train, total_tokens=total_tokens, warmup_tokens=0))
    retention = replace(MINIMAL_RETENTION, results_bytes=FRAGMENT_VALUES // 2)
    play(resumed, replace(real, run=run, fragment_values=[FRAGMENT_VALUES] * 2, retention=retention), **options)


async def found(swarm, *rates):
    friends = [swarm.add(MBIT * rate) for rate in rates]
    assert await swarm.until(lambda: min(friends[0].versions()) >= swarm.version + 4, HOUR)
    return friends


def downloads(*friends):
    return sum(one.uplink.sent["chunk"] for one in friends) / STATE_BYTES


async def contributes(friend, witness, limit_s):
    before = witness.credit_of(friend)
    return await friend.swarm.until(
        lambda: all(map(int.__gt__, witness.credit_of(friend), before, strict=True)), limit_s
    )


async def half_joined(swarm):
    newcomer = swarm.add(MBIT)
    assert await swarm.until(lambda: downloads(*swarm.friends) > 0.5, 2 * LINE_S)
    return newcomer


@pytest.mark.nightly
def test_newcomer_downloads_once_while_rounds_go_on():
    async def story(swarm):
        slow, fast = await found(swarm, 1, 3)
        version = min(slow.versions())
        newcomer = swarm.add(MBIT)
        assert await contributes(newcomer, slow, LINE_S)
        assert downloads(slow, fast) == pytest.approx(1, abs=0.02)
        assert downloads(fast) > 2 * downloads(slow) > 0
        assert min(slow.versions()) >= version + 3
        shown = [event for event in newcomer.events if isinstance(event, Activity)]
        assert "B to go, about" in shown[1].text and shown[-1] == Activity("starting")
        assert not newcomer.warnings()
        assert slow.disk.spool.written["fragment"]
        newcomer.save()
        assert await swarm.until(lambda: not any(one.disk.spool.sizes("") for one in swarm.friends), HOUR)

    tell(story)


def test_lone_owner_does_not_outrun_its_own_line():
    async def story(swarm):
        [owner] = await found(swarm, 1)
        assert await contributes(swarm.add(MBIT), owner, 2 * LINE_S)
        assert downloads(owner) < 1.02

    tell(story, max_round_s=10)


def test_restarted_newcomer_resumes():
    async def story(swarm):
        donors = await found(swarm, 1, 1)
        first = await half_joined(swarm)
        assert await swarm.until(lambda: downloads(*donors) > 0.8, LINE_S)  # far into the second fragment
        assert 0 in first.versions()
        first.kill()
        await asyncio.sleep(3 * MINUTE)
        assert await contributes(first.start_again(), donors[0], 1.5 * LINE_S)
        assert downloads(*donors) < 1.1

    tell(story)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("num_donors", "sleeper"), [(1, 0), (2, 1), (2, 2)], ids=["only donor", "donor", "newcomer"])
def test_download_survives_a_sleep(num_donors, sleeper):
    async def story(swarm):
        owner, *_ = await found(swarm, *[1] * num_donors)
        newcomer = await half_joined(swarm)
        await swarm.friends[sleeper].sleep(15 * MINUTE if num_donors == 1 else 3 * MINUTE)
        assert await contributes(newcomer, owner, 3 * LINE_S)
        assert downloads(*swarm.friends) < 1.1

    tell(story)


@pytest.mark.nightly
def test_losing_all_snapshots_costs_only_one_fragment():
    async def story(swarm):
        first, second = await found(swarm, 1, 1)
        newcomer = swarm.add(MBIT)
        assert await swarm.until(lambda: downloads(first, second) > 0.7, 2 * LINE_S)
        assert sorted(version > 0 for version in newcomer.versions()) == [False, True]
        for one in first, second:
            for fragment in one.averager._fragments.values():
                await fragment.donor.clear()
        assert await contributes(newcomer, first, 2 * LINE_S)
        assert downloads(first, second) < 1.4

    tell(story)


def test_join_fails_with_an_error_once_its_only_donor_has_left():
    async def story(swarm):
        [owner] = await found(swarm, 1)
        newcomer = await half_joined(swarm)
        owner.averager.begin_leaving()
        await asyncio.sleep(10)
        owner.kill()
        assert await swarm.until(lambda: newcomer.error, MINUTE)
        assert "no peer holds fragment" in str(newcomer.error)

    tell(story)


@pytest.mark.nightly
def test_newcomers_share_a_snapshot_if_there_is_no_room_for_another(monkeypatch):
    async def story(swarm):
        donors = await found(swarm, 1, 1)
        await half_joined(swarm)
        assert await contributes(swarm.add(MBIT), donors[0], 3 * LINE_S)
        assert downloads(*swarm.friends) < 2.1

    monkeypatch.setattr(donor, "MAX_SNAPSHOTS", 1)
    tell(story)


@pytest.mark.nightly
@pytest.mark.parametrize(("minutes", "expected_downloads"), [(5, 0), (40, 1)])
def test_sleeper_takes_the_cheaper_of_replay_and_download(minutes, expected_downloads):
    async def story(swarm):
        owner, _, sleeper = await found(swarm, 1, 1, 1)
        began = swarm.now
        await sleeper.sleep(minutes * MINUTE)
        usual_s = owner.interval_s(began)
        began = swarm.now
        assert await contributes(sleeper, owner, 1.5 * LINE_S)
        assert downloads(*swarm.friends) == pytest.approx(expected_downloads, abs=0.02)
        assert owner.interval_s(began) < 2 * usual_s, "the transfer takes at most half of a line"

    tell(story)


@pytest.mark.nightly
def test_last_donor_stays_while_its_transfer_advances():
    async def story(swarm):
        [owner] = await found(swarm, 1)
        newcomer = await half_joined(swarm)
        await owner.stop()
        assert newcomer.versions() == owner.versions()
        assert any(isinstance(event, Activity) and leave.LAST_DONOR in event.text for event in owner.events)

    tell(story)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("num_peers", "fault", "join"),
    [(2, "weight", "invite"), (3, "momentum", "invite"), (3, "step", "invite"), (3, "step", "open")],
)
def test_faulty_peer_repairs_itself_and_gives_its_state_to_nobody(num_peers, fault, join):
    async def story(swarm):
        *healthy, faulty = await found(swarm, *[4] * num_peers)
        applier = faulty.averager._fragments[1].applier
        state = applier.ledger.state

        def miscalculate(base, commit, average, earlier):
            del applier._step
            return applier._step(base, commit, 1.001 * average[:], earlier)

        if fault == "step":
            applier._step = miscalculate
        else:
            (state.weights if fault == "weight" else state.buffers[0]).view(torch.int32)[5] ^= 256
        assert await swarm.until(lambda: applier.is_damaged, 2 * MINUTE)
        assert await swarm.until(lambda: not applier.is_damaged, LINE_S)
        assert await contributes(faulty, healthy[0], LINE_S)
        assert "test this computer's memory" in faulty.warnings()[0]
        assert not downloads(faulty) and not any(one.warnings() for one in healthy)

    tell(story, join=join)

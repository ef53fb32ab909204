"""A peer that is alone puts its rounds on fixed steps, however long the steps take."""

import asyncio

import pytest

from swarm.events import Round
from tests.unit.averaging.live_swarm import STEP_TOKENS, play_live


def lone_rounds(step_s, *, token_s=1e-6, steps=100, **options):
    """The tokens after each round of each fragment."""
    rounds = []

    async def scenario(swarm):
        peer = swarm.add(holds=(0, 1), every_s=1e6)
        await asyncio.sleep(1)
        averager = peer.averager
        averager.context.keep_step_while_alone(token_s)
        for _ in range(steps):
            await asyncio.sleep(step_s)
            if not averager.is_complete():
                averager.trained(STEP_TOKENS)
                await averager.finish_due_rounds()
        assert not averager.is_complete() or not any(averager.pending())
        rounds.extend(sorted((one.fragment, one.tokens) for one in peer.events if isinstance(one, Round)))

    play_live(scenario, fragments=2, **options)
    return rounds


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"adaptive": True}])
def test_rounds_and_the_end_do_not_depend_on_the_speed(options):
    fast, slow = (lone_rounds(step_s, total_tokens=8000, **options) for step_s in (0.01, 3.0))
    assert fast == slow and len(fast) >= 6


@pytest.mark.slow
def test_the_time_since_a_round_is_estimated_from_tokens():
    fast, slow = (lone_rounds(step_s, token_s=0.06, steps=30) for step_s in (0.01, 20.0))
    assert fast == slow and len(fast) == 6


@pytest.mark.slow
def test_the_clock_still_bounds_what_a_very_slow_peer_can_lose():
    assert len(lone_rounds(100.0, steps=7)) == 2

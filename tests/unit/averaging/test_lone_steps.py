"""A peer that is alone puts its rounds on fixed steps, however long the steps take."""

import asyncio

import pytest

from swarm.averaging.held import HeldFragments
from swarm.averaging.state import vectors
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


@pytest.mark.parametrize(
    ("num_peers", "small_values", "is_kept"), [(1, 0, False), (2, 0, True), (1, vectors.SMALL_VALUES, True)]
)
def test_only_a_lone_peer_drops_the_previous_version_of_a_large_fragment(num_peers, small_values, is_kept, monkeypatch):
    monkeypatch.setattr(vectors, "SMALL_VALUES", small_values)

    async def scenario(swarm):
        peers = [swarm.add(holds=(0,)) for _ in range(num_peers)]
        ledger = None
        while ledger is None or ledger.state.version < 2:
            await asyncio.sleep(1)
            ledger = peers[0].averager and peers[0].averager.ledgers().get(0)
        assert (ledger.previous is not None) == is_kept

    play_live(scenario, fragments=1)


@pytest.mark.parametrize(("small_values", "most_rounds"), [(0, 1), (vectors.SMALL_VALUES, 2)])
def test_the_rounds_of_large_fragments_follow_each_other(small_values, most_rounds, monkeypatch):
    monkeypatch.setattr(vectors, "SMALL_VALUES", small_values)
    counts = []
    has_room_for = HeldFragments.has_room_for

    def count(held, fragment):
        if has_room := has_room_for(held, fragment):
            counts.append(1 + sum(other.rounds.is_in_round() for index, other in held.items() if index != fragment))
        return has_room

    monkeypatch.setattr(HeldFragments, "has_room_for", count)
    rounds = lone_rounds(0.01, steps=30, total_tokens=20 * STEP_TOKENS)
    assert max(counts) == most_rounds and {fragment for fragment, _ in rounds} == {0, 1}

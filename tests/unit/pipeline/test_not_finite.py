"""Microbatches whose loss, hidden states or gradients are not finite: left out at once, and nobody is to blame."""

import asyncio
import math
from collections.abc import Collection
from typing import Any

import pytest
import torch

from simulators.simulated_swarm import play
from swarm.data.base.batch import Batch
from swarm.errors import StateError
from swarm.pipeline.origin import WARN_EVERY_S
from tests.unit.pipeline.chains import Peer, Visitor, World, largest_error, sums
from tests.unit.pipeline.toy import in_one_process, microbatches

Stages = list[tuple[int, int]]
WHOLE: Stages = [(0, 4)]
TWO: Stages = [(0, 2), (2, 4)]
SPARE: Stages = [(0, 1), (1, 3), (1, 3), (3, 4), (3, 4)]
"""others could be asked for the same"""


def spoil(world: World, what: str, numbers: Collection[int]) -> list[int]:
    """These microbatches come to no number wherever `what` is computed. Returns the numbers, as that happens."""
    seen: list[int] = []

    def wrap(peer: Peer, method: str) -> None:
        real = getattr(peer.compute, method)

        def spoilt(key: Any, *values: Any, **how: Any) -> Any:
            found = real(key, *values, **how)
            if key[1] not in numbers or found is None:
                return found
            seen.append(key[1])
            if method != "loss":
                return found * math.nan
            loss, gradient = found
            if what == "gradient":
                return loss, gradient * math.inf
            return {"loss": math.inf, "no loss": math.nan, "huge loss": 1e7}[what], gradient

        setattr(peer.compute, method, spoilt)

    for peer in world.peers.values():
        wrap(peer, what if what in ("forward", "backward") else "loss")
    return seen


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("stages", "what"),
    [
        (WHOLE, "loss"),
        (TWO, "loss"),
        (TWO, "no loss"),
        (TWO, "huge loss"),
        (TWO, "gradient"),
        (TWO, "forward"),
        (SPARE, "loss"),
        (SPARE, "gradient"),
        (SPARE, "forward"),
        (SPARE, "backward"),
    ],
)
def test_non_finite_microbatch_is_skipped_by_all_stages(stages: Stages, what: str) -> None:
    texts, bad = microbatches(12, seed=1), (0, 5, 6)
    wanted, losses = in_one_process(4, [tokens for number, tokens in enumerate(texts) if number not in bad])

    async def scenario() -> None:
        world = World(4, seed=1)
        peers = [Peer(world, f"peer{i}", *stage) for i, stage in enumerate(stages)]
        seen = spoil(world, what, bad)
        origin, until = peers[0].origin(texts, credit=1)  # one that is never done would keep the only place
        await asyncio.wait_for(origin.run(until=until), 60)
        assert sorted(seen) == list(bad), "computed once, and by nobody else"
        assert sorted(peers[0].losses) == pytest.approx(sorted(losses), rel=1e-5)
        assert largest_error(sums(world), wanted) < 1e-5
        for peer in peers:
            assert peer.compute.in_flight == 0 and not peer.chain._entries, "nothing of it is kept"
            assert peer.router.num_failed == 0
            assert not any(known.failures or known.outstanding for known in peer.router._estimates.values())
        assert origin.lost_tokens == 0

    play(scenario())


@pytest.mark.slow
def test_origin_warns_at_intervals() -> None:
    async def scenario() -> None:
        world = World(4, seed=2)
        first, _ = Peer(world, "a", 0, 2), Peer(world, "b", 2, 4, service_s=1.0)
        spoil(world, "loss", range(1000))
        warnings: list[str] = []
        began = asyncio.get_running_loop().time()
        origin, _ = first.origin(microbatches(1000, seed=2), warn=warnings.append)
        over = began + 1.5 * WARN_EVERY_S
        await asyncio.wait_for(origin.run(until=lambda: asyncio.get_running_loop().time() > over), 2 * WARN_EVERY_S)
        assert len(warnings) == 2 and "not finite" in warnings[0] and "(1 so far)" in warnings[0]
        assert first.losses == []

    play(scenario())


def test_a_synchronous_step_is_made_of_the_rest() -> None:
    texts = microbatches(4, seed=3)
    wanted, losses = in_one_process(4, texts[:1] + texts[2:])

    async def scenario() -> None:
        world = World(4, seed=3)
        first, _ = Peer(world, "a", 0, 2), Peer(world, "b", 2, 4)
        spoil(world, "gradient", {1, 4, 5})
        origin, _ = first.origin([])
        loss, tokens = await asyncio.wait_for(origin.step([Batch(text) for text in texts], version=1), 60)
        assert loss == pytest.approx(sum(losses) / 3, rel=1e-6) and tokens == 3 * texts[0].numel()
        assert largest_error(sums(world), wanted) < 1e-5
        nothing = await asyncio.wait_for(origin.step([Batch(text) for text in texts[:2]], version=1), 60)
        assert nothing == (0.0, 0)

    play(scenario())


def test_a_guest_is_told_at_once() -> None:
    (tokens,) = microbatches(1, seed=4)

    async def scenario() -> None:
        world = World(4, seed=4)
        first, last = Peer(world, "a", 0, 2), Peer(world, "b", 2, 4)
        asking = Visitor(world, "guest").guest
        with torch.no_grad():
            last.parameters["head.bias"].fill_(math.nan)
        for question in (asking.loss, asking.logits):
            with pytest.raises(StateError, match="not finite"):
                await asyncio.wait_for(question(Batch(tokens)), 5)
        assert not first.chain._entries and not last.chain._entries

    play(scenario())

"""The origin: how many microbatches are under way, and its verdicts."""

import asyncio
from unittest import mock

import pytest

from simulators.simulated_swarm import play
from swarm.data.base.batch import Batch
from swarm.pipeline import origin as origins
from swarm.pipeline.origin_tuning import InFlightLimit
from tests.unit.pipeline.chains import Peer, World, finish, largest_error, sums
from tests.unit.pipeline.toy import in_one_process, microbatches


def told(credit: InFlightLimit, crowded: float, times: int = 1) -> int:
    for _ in range(times):
        credit.adapt(crowded, number=0, following=0)
    return credit.current


def test_limit_doubles_until_a_peer_is_busy_and_then_grows_slowly() -> None:
    credit = InFlightLimit(largest=64)
    assert credit.current == 2
    assert [told(credit, 0.0, credit.current) for _ in range(3)] == [4, 8, 16]
    assert told(credit, 2.0, 16) == 16, "busy, and no more"
    assert told(credit, 0.0, 16) == 17, "one more at a time from now on"
    assert told(credit, 7.0, 17) == 13, "a fifth less"
    assert told(credit, 7.0, 12) == 13, "as many answers as are under way, before anything is changed again"
    assert told(credit, 9.0, 1) == 10, "a fifth, or a few that wait"


def test_limit_falls_at_once_by_the_waiting_microbatches() -> None:
    credit = InFlightLimit(largest=32)
    credit.current = 32
    assert told(credit, 16.0, 32) == 20
    assert told(credit, 99.0, 20) == 10, "but by half at most"


def test_limit_is_bounded() -> None:
    credit = InFlightLimit(largest=3)
    assert told(credit, 0.0, 50) == 3
    assert told(credit, 99.0, 50) == 1
    assert InFlightLimit(largest=1).current == 1


def test_one_odd_answer_changes_nothing() -> None:
    credit = InFlightLimit(largest=8)
    credit.current = 4
    for crowded in (0.0, 0.0, 50.0, 0.0):
        told(credit, crowded)
    assert credit.current == 8


def test_microbatches_from_before_a_change_do_not_adapt_the_limit() -> None:
    credit = InFlightLimit(largest=32)
    credit.current = 16
    for number in range(16):
        credit.adapt(10.0, number=number, following=number + 16)
    assert credit.current == 10, "the last of them left while numbers to 31 were under way"
    for number in range(16, 31):
        credit.adapt(10.0, number=number, following=number + 10)
    assert credit.current == 10, "they had been begun before"
    for number in range(31, 41):
        credit.adapt(10.0, number=number, following=number + 10)
    assert credit.current == 5


def test_text_may_come_later() -> None:
    texts = microbatches(6, seed=4)
    wanted, _ = in_one_process(2, texts)

    async def scenario() -> None:
        world = World(2, seed=1)
        peer, left = Peer(world, "a", 0, 1), list(texts)
        Peer(world, "b", 1, 2)

        async def draw(stream, rows) -> Batch:
            await asyncio.sleep(3.0)
            return Batch(left.pop(0))

        made, _ = peer.origin([])
        with mock.patch("swarm.pipeline.origin.next_batch_async", draw):
            await made.run(until=lambda: not left)
        assert largest_error(sums(world), wanted) < 1e-5
        await made.run(until=lambda: True)  # nothing is under way: it ends at once

    play(scenario())


def test_several_origins_share_the_same_peers() -> None:
    texts = [microbatches(15, seed=seed) for seed in range(3)]
    wanted, losses = in_one_process(3, [tokens for own in texts for tokens in own])

    async def scenario() -> None:
        world = World(3, seed=1)
        peers = [Peer(world, name, 0, 1) for name in "abc"]
        for name in "de":
            Peer(world, name, 1, 3)
        await finish([peer.origin(own) for peer, own in zip(peers, texts, strict=True)])
        assert largest_error(sums(world), wanted) < 1e-5
        assert sorted(loss for peer in peers for loss in peer.losses) == pytest.approx(sorted(losses), rel=1e-5)

    play(scenario())


def test_a_verdict_is_told_again_until_it_is_heard() -> None:
    tokens = microbatches(1, seed=2)[0]
    wanted, _ = in_one_process(2, [tokens])

    async def scenario() -> None:
        world = World(2, seed=2)
        first, last = Peer(world, "a", 0, 1), Peer(world, "b", 1, 2)
        asyncio.get_running_loop().call_later(0.2, last.freeze, 12)  # its answer is out, the verdict is not in
        origin, until = first.origin([tokens])
        await origin.run(until=until)
        assert asyncio.get_running_loop().time() > 1012
        assert origin.lost_tokens == 0 and last.compute.in_flight == 0
        assert largest_error(sums(world), wanted) < 1e-5

    play(scenario())


def test_a_peer_that_never_hears_the_verdict_is_told_of_as_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(origins, "VERDICT_TRIES", 2)
    tokens = microbatches(1, seed=3)[0]

    async def scenario() -> None:
        world = World(2, seed=3)
        first, last = Peer(world, "a", 0, 1), Peer(world, "b", 1, 2)
        asyncio.get_running_loop().call_later(0.2, last.freeze, 500)
        origin, until = first.origin([tokens])
        await origin.run(until=until)
        assert origin.lost_tokens == tokens.numel() and last.compute.gradients.tokens(1) == 0
        assert first.losses, "the microbatch itself was done"

    play(scenario())


def test_a_synchronous_step_is_over_when_everybody_has_added_up() -> None:
    texts = microbatches(4, seed=4)
    wanted, losses = in_one_process(3, texts)

    async def scenario() -> None:
        world = World(3, seed=4)
        peers = [Peer(world, name, i, i + 1) for i, name in enumerate("abc")]
        origin, _ = peers[0].origin([])
        loss, counted = await origin.step([Batch(tokens) for tokens in texts], version=0)
        assert counted == 4 * texts[0].numel() and loss == pytest.approx(sum(losses) / 4, rel=1e-6)
        loss, _ = await origin.step([Batch(tokens) for tokens in texts], version=1)
        assert all(peer.compute.gradients.tokens(i) == 8 * texts[0].numel() for i, peer in enumerate(peers))
        assert loss == pytest.approx(sum(losses) / 4, rel=1e-6)
        assert largest_error(sums(world), {name: 2 * values for name, values in wanted.items()}) < 1e-5

    play(scenario())


def test_a_bug_is_not_taken_for_a_slow_peer() -> None:
    async def scenario() -> None:
        world = World(1, seed=5)
        peer = Peer(world, "a", 0, 1)
        origin, until = peer.origin(microbatches(1, seed=5))
        peer.chain.run_own = broken  # type: ignore[method-assign, assignment]
        with pytest.raises(ZeroDivisionError):
            await origin.run(until=until)

    async def broken(*_: object, **__: object) -> None:
        raise ZeroDivisionError

    play(scenario())

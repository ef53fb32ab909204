"""What a peer says to those who ask for a fragment: that it does not hold it, has not got it yet, or that there is no
such one. Nothing of another fragment is ever given in its place."""

import asyncio
import itertools
from collections.abc import Callable, Coroutine
from typing import Any
from unittest import mock

import pytest

from simulators.faults.endpoint import Caller
from simulators.simulated_swarm import Peer, play
from swarm.averaging.commits.messages import Commit
from swarm.averaging.fragment import Lifecycle
from swarm.averaging.run_view import RunView
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.config import RunConfig
from swarm.errors import BadMessage, PeerRefused
from swarm.network.wire.keys import Keypair
from swarm.peer.result.result_server import ResultServer
from tests.unit.averaging.partial import LAYOUTS, fragment_of, make_world, tip_in

MakeRun = Callable[..., RunConfig]
Scenario = Callable[[list[Peer]], Coroutine[Any, Any, None]]

BY_FRAGMENT = ("push", "resend", "reduce", "reduced", "abort", "commits", "manifest", "chunk", "knows")


@pytest.fixture
def run_scenario(make_run: MakeRun, keys: list[Keypair], no_threads: None) -> Callable[[Scenario], None]:
    """A {0}, B {0, 1}, C {1, 2}, D {2} have met and have each learned something; nobody opens rounds by itself."""

    async def told(scenario: Scenario) -> None:
        world = make_world(make_run, keys, seed=1)
        peers = list(world.peers.values())
        for peer in peers:
            peer.averager._fragments.is_serving = True
            for index in peer.averager.held():
                peer.averager.trained_fragment(index, 100)
        for one in peers:
            for other in peers:
                if one is not other:
                    one.hear(other.id, other.status())
        await scenario(peers)

    return lambda scenario: play(told(scenario))


async def ask(peer: Peer, method: str, header: dict[str, Any], body: bytes = b"") -> Any:
    return await peer.methods[method](Caller("somebody"), header, body)  # type: ignore[arg-type]


@pytest.mark.parametrize("method", BY_FRAGMENT)
def test_a_fragment_that_is_not_held_is_refused_with_the_reason(
    run_scenario: Callable[[Scenario], None], method: str
) -> None:
    async def scenario(peers: list[Peer]) -> None:
        header = {"fragment": 2, "version": 0, "digest": "0" * 64, "since": 0, "index": 0, "id": "x", "part": 0}
        for peer in peers[:2]:
            with pytest.raises(PeerRefused, match="does not hold fragment 2"):
                await ask(peer, method, header)

    run_scenario(scenario)


def test_the_final_states_of_a_result_are_served(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        [state] = peers[0].averager.states()
        await ResultServer.create(peers[0].averager.context, Checkpoint([state]), [])
        _, hashes = await ask(peers[0], "manifest", {"fragment": 0, "digest": state.digest})
        assert hashes == state.chunk_hashes

    run_scenario(scenario)


def test_the_server_of_a_result_reports_its_states_and_takes_part_in_no_round(
    run_scenario: Callable[[Scenario], None],
) -> None:
    def report(view: RunView) -> list[object]:
        return [view.held(), view.tips(), view.changes(), view.total_tokens(), view.swarm_tokens()]

    async def scenario(peers: list[Peer]) -> None:
        averager = peers[0].averager
        before = report(averager)
        await averager.stop()
        server = await ResultServer.create(averager.context, Checkpoint(averager.states()), [])
        assert report(server) == before
        assert server.is_complete() and server.abstains() == [0] and server.pending() == [0, 0, 0]
        with pytest.raises(PeerRefused, match="does not hold fragment 0"):
            await ask(peers[0], "abort", {"fragment": 0, "id": "x"})
        await server.stop()
        assert server.tips() == []
        with pytest.raises(PeerRefused):
            await ask(peers[0], "manifest", {"fragment": 0})

    run_scenario(scenario)


def test_a_fragment_that_the_run_does_not_have_is_malformed(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        for method, index in itertools.product(BY_FRAGMENT, [3, -1, 10**30, True, None, "1", 1.0]):
            with pytest.raises(BadMessage, match="no such fragment"):
                await ask(peers[1], method, {"fragment": index, "version": 0, "digest": "0" * 64})

    run_scenario(scenario)


def test_joining_peer_refuses_with_that_reason(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        peers[0].averager._fragments.is_serving = False
        for index in range(3):
            with pytest.raises(PeerRefused, match="still joining"):
                await ask(peers[0], "manifest", {"fragment": index})

    run_scenario(scenario)


def test_a_fragment_in_the_middle_of_its_download_is_not_given(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        fragment_of(peers[1], 1)._lifecycle = Lifecycle.JOINING
        with pytest.raises(PeerRefused, match="still downloading fragment 1"):
            await ask(peers[1], "manifest", {"fragment": 1})
        header, _ = await ask(peers[1], "manifest", {"fragment": 0})
        assert header == {"version": 0, "tokens": 0, "roll": []}, "the others are given meanwhile"

    run_scenario(scenario)


def test_each_holder_gives_the_fragment_that_was_asked_for(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        for peer, index in ((peers[0], 0), (peers[1], 0), (peers[1], 1), (peers[2], 1), (peers[2], 2), (peers[3], 2)):
            _, hashes = await ask(peer, "manifest", {"fragment": index})
            state = fragment_of(peer, index).ledger.state
            assert hashes == state.chunk_hashes and state.weights.numel() == LAYOUTS[index].numel
            tip = tip_in(peer, index)
            known, _ = await ask(peer, "knows", {"fragment": index, "version": 0, "digest": tip.digest})
            assert known == {"known": True}

    run_scenario(scenario)


def test_announced_download_keeps_its_version(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        peer, tip, fragment = peers[1], tip_in(peers[1], 0), fragment_of(peers[1], 0)
        asked = {"fragment": 0, "version": tip.version, "digest": tip.digest}
        for keep in (False, True):
            assert (await ask(peer, "knows", asked | {"keep": keep}))[0] == {"known": True}
            with mock.patch.object(fragment.donor, "_states", list):  # it has moved on
                kept = True
                try:
                    fragment.donor.keep(tip.digest)
                except PeerRefused:
                    kept = False
            assert kept is keep
        unknown, _ = await ask(peer, "knows", asked | {"digest": "0" * 64, "keep": True})
        assert unknown == {"known": False}, "and nothing is wrong with that"

    run_scenario(scenario)


def test_an_opener_that_believes_otherwise_gets_a_refusal_and_its_round_all_the_same(
    run_scenario: Callable[[Scenario], None],
) -> None:
    """A peer let go of the fragment, and its old status is still about: even if it was to own a part."""

    async def scenario(peers: list[Peer]) -> None:
        gone, opener = peers[2], peers[3]
        commit = await fragment_of(opener, 2).rounds.opener.open(
            [peers[0].id, gone.id], [peers[0].id, gone.id, opener.id]
        )
        assert commit is not None and opener.id in commit.contributions and peers[0].id not in commit.contributions
        assert all(commit.proposal.reducer_of(part) != peers[0].id for part in commit.proposal.parts)
        await asyncio.sleep(2)
        assert opener.tip_of(2) == gone.tip_of(2) and opener.averager.pending() == [0, 0, 0]

    run_scenario(scenario)


def test_commits_of_fragments_not_held_change_nothing(
    run_scenario: Callable[[Scenario], None], signed_commit: Callable[..., Commit]
) -> None:
    async def scenario(peers: list[Peer]) -> None:
        before = peers[0].averager.states()
        with pytest.raises(PeerRefused, match="does not hold fragment 1"):
            await ask(peers[0], "commit", {"commit": signed_commit(fragment=1, version=1).model_dump()})
        assert peers[0].averager.states() == before

    run_scenario(scenario)


def test_the_largest_fragment_held_bounds_what_others_may_send(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        bounds: dict[str, int] = {}

        def note(method: str, handler: object, *, rate: object, max_body: int = 0) -> None:
            bounds[method] = max_body

        for peer, largest in ((peers[0], 0), (peers[1], 1), (peers[3], 2)):
            peer.register_handler = note  # type: ignore[assignment]
            peer.averager._handlers.register()
            assert bounds["push"] == bounds["reduced"] == 4 * LAYOUTS[largest].numel + 1024
            assert bounds["open"] == bounds["commits"] == 0

    run_scenario(scenario)


def test_statuses_have_an_entry_a_fragment_of_the_run(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        for peer, held in zip(peers, ({0}, {0, 1}, {1, 2}, {2}), strict=True):
            status = peer.status()
            assert len(status.tips) == len(status.pending) == 3
            assert set(status.held()) == held == set(peer.averager.held())
            assert [status.tip(i) is None for i in range(4)] == [i not in held for i in range(4)]
            assert [tokens > 0 for tokens in status.pending] == [i in held for i in range(3)]

    run_scenario(scenario)


@pytest.mark.parametrize("length", [0, 1, 2, 4])
def test_a_status_of_another_number_of_fragments_says_nothing(
    run_scenario: Callable[[Scenario], None], length: int
) -> None:
    async def scenario(peers: list[Peer]) -> None:
        fragment, other = fragment_of(peers[0], 0), peers[1]
        tips = ([tip_in(other, 0)] * 4)[:length]
        status = other.status().model_copy(update={"tips": tips, "pending": [10**6] * length})
        progress = fragment.progress
        progress.forget(other.id)
        peers[0].averager._on_status(other.id, status)
        assert progress.pending([other.id], now=0.0) == {}
        peers[0].averager._on_status(other.id, other.status())
        assert progress.peers_at(fragment.ledger.state.digest, [other.id]) == [other.id]

    run_scenario(scenario)

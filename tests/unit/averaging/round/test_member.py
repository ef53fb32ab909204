"""A member of a round: what it sends, in which order and how often; which of two openers gets it; what it believes."""

import asyncio
import hashlib
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any

import pytest
import torch

from swarm.averaging import context
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import (
    Commit,
    Contributor,
    ContributorTokens,
    Part,
    PartResult,
    RoundProposal,
    result_message,
)
from swarm.averaging.context import RoundContext
from swarm.averaging.held import HeldFragments
from swarm.averaging.round import in_parts, member
from swarm.averaging.round.member import Member
from swarm.averaging.state import policy, vectors
from swarm.averaging.state.contribution import SentContribution
from swarm.averaging.state.drift import Drift
from swarm.averaging.state.global_state import initial_state
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.ledger import Ledger
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.config import RunConfig
from swarm.errors import BadMessage, NetworkError, PeerGone, PeerRefused
from swarm.events import Bus
from swarm.host.hardware.retention import FILE_RETENTION, FULL_RETENTION
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status, Tip
from swarm.train.boundary import Boundary

RUN, TIP = "run-0123456789ab", Tip(version=0, digest="0" * 64, tokens=0)
Scenario, BITS = Callable[["World"], Coroutine[Any, Any, None]], 4


class World:
    """The first of three members, in rounds that the second one opens. Stands in for its endpoint and directory."""

    def __init__(self, run: RunConfig, layout: FragmentLayout, keys: list[Keypair], keep=FULL_RETENTION) -> None:
        self.layout, self.keys = layout, keys[:3]
        self.ids = [key.peer_id for key in self.keys]
        weights = torch.zeros(layout.numel)
        self.parameters = {name: torch.nn.Parameter(values.clone()) for name, values in layout.views(weights)}
        self.ledger = Ledger(initial_state(0, weights, 1), Drift(layout, self.parameters), keep)
        self.context = RoundContext(run, keys[0], self, self, Boundary(), Bus(), keep)
        self.applier = CommitApplier(self.context, fragment=0, layout=layout, ledger=self.ledger)
        self.results: list[tuple[int, ContributorTokens, PartResult]] = []
        self.member = Member(self.context, self.applier, HeldFragments(self.context))
        self.member.timing.deadlines.push_s = lambda: 10.0
        add = self.member.inbox.add

        def note_result(proposal, *result):
            self.results.append(result)
            add(proposal, *result)

        self.member.inbox.add = note_result
        self.sent: list[tuple[str, int, int, bytes]] = []
        self.linked, self.failures = True, list[NetworkError]()
        self.reach, self.heard_of_outbound = "", lambda: False

    @property
    def proposals(self) -> list[str]:
        return list(self.member._joined)

    def maddrs(self, peer_id: str) -> list[str]:
        return []

    def alive(self) -> dict[str, Status]:
        return dict.fromkeys(self.ids[1:], Status(run_id=RUN, name="x", role="trainer", tips=[TIP]))

    def is_responsive(self, peer_id: str) -> bool:
        return self.linked

    async def notify(
        self,
        peer_id: str,
        method: str,
        header: dict[str, Any],
        body: bytes,
        *,
        deadline_s: float,
    ) -> None:
        await asyncio.sleep(0)
        if self.failures:
            raise self.failures.pop(0)
        assert method == "push" and header["fragment"] == 0
        self.sent.append((peer_id, header["part"], header["tokens"], body))

    def learn(self, value: float, tokens: int) -> None:
        with torch.no_grad():
            for parameter in self.parameters.values():
                parameter.sub_(value)
        self.ledger.trained(tokens)

    def proposal(
        self, *, opener: int = 1, reducers: tuple[int, ...] = (1, 2), nonce: int = 0, **more: Any
    ) -> RoundProposal:
        """Parts of one block each, as far as there are blocks; `reducers`: numbers of peers, as many as parts."""
        order = [opener, *(number for number in range(3) if number != opener)]
        edges = [*range(len(reducers)), self.layout.num_blocks]
        parts = [
            Part(start=edges[i], end=edges[i + 1], reducer=order.index(reducer)) for i, reducer in enumerate(reducers)
        ]
        fields: dict[str, Any] = {
            "fragment": 0,
            "version": 1,
            "base": self.ledger.state.digest,
            "push_s": 0.5,
            "nonce": f"{nonce:016x}",
            "bits": BITS,
            "members": [self.ids[number] for number in order],
            "parts": parts,
        }
        return RoundProposal(**fields | more)

    async def all_sent(self, count: int) -> None:
        for _ in range(200):
            if len(self.sent) >= count:
                return
            await asyncio.sleep(0.01)
        raise AssertionError(f"{len(self.sent)} of {count} parts were sent")

    def decoded(self, proposal: RoundProposal, index: int, data: bytes) -> torch.Tensor:
        part = proposal.parts[index]
        return compress.decompress_values(data, part.end - part.start, self.layout.fine_in(part.start, part.end), BITS)

    def result(
        self, proposal: RoundProposal, index: int, *, value: float = 0.5, reducer: int = 1, tokens: int = 100
    ) -> tuple[dict[str, Any], bytes]:
        """(header, body) as that reducer would send them."""
        part = proposal.parts[index]
        fine = self.layout.fine_in(part.start, part.end)
        data = compress.compress_values(torch.full(((part.end - part.start) * BLOCK_VALUES,), value), fine, BITS)
        named = [Contributor(member=proposal.members.index(self.ids[0]), tokens=tokens)]
        digest = hashlib.sha256(data).hexdigest()
        signature = self.keys[reducer].sign(result_message(proposal.id, index, named, digest, digest)).hex()
        header = {
            "id": proposal.id,
            "part": index,
            "contributors": [one.model_dump() for one in named],
            "hash": digest,
            "worksheet": digest,
            "signature": signature,
        }
        return header, data


@pytest.fixture
def play(
    make_run: Callable[..., RunConfig], layout: FragmentLayout, keys: list[Keypair], monkeypatch: pytest.MonkeyPatch
) -> Callable[[Scenario], None]:
    monkeypatch.setattr(member, "PUSH_RETRY_S", 0.01)

    def run(scenario: Scenario) -> None:
        async def told() -> None:
            await scenario(World(make_run(bits=BITS, tokens_per_round=1000), layout, keys))

        asyncio.run(asyncio.wait_for(told(), 30))

    return run


def test_drift_is_sent_to_the_reducers_in_parts(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        world.learn(0.25, tokens=100)
        proposal = world.proposal()
        assert (await world.member.take_part(proposal))["tokens"] == 100
        await world.all_sent(2)
        assert [(peer_id, index, tokens) for peer_id, index, tokens, _ in world.sent] == [
            (world.ids[1], 0, 100),
            (world.ids[2], 1, 100),
        ]
        flat = torch.cat([world.decoded(proposal, index, data) for _, index, _, data in world.sent])
        offered = world.layout.flatten({name: torch.full_like(p, 0.25) for name, p in world.parameters.items()})
        assert torch.allclose(flat, offered, atol=0.02)
        assert world.proposals == [proposal.id] and world.ledger.pending_tokens == 100, "no commit yet"

    play(scenario)


def test_each_reducer_gets_its_first_part_before_anybody_gets_a_second(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        world.learn(0.25, tokens=100)
        proposal = world.proposal(reducers=(1, 1, 2))
        await world.member.take_part(proposal)
        await world.all_sent(3)
        assert [index for _, index, _, _ in world.sent] == [0, 2, 1]
        assert policy.waves([part.reducer for part in proposal.parts]) == [[0, 2], [1]]

    play(scenario)


def test_no_contribution_waits_for_the_microbatch_under_way(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        boundary = world.context.at_boundary
        assert isinstance(boundary, Boundary)
        world.learn(0.25, tokens=100)
        boundary.begin_training()  # somebody trains, and never comes to a boundary
        assert (await world.member.take_part(world.proposal()))["tokens"] == 100
        await world.all_sent(2)

    play(scenario)


def test_aborted_proposal_leaves_no_contribution(
    play: Callable[[Scenario], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where inner steps take seconds and proposals fail, each left a copy of the fragment in memory."""
    monkeypatch.setattr(context, "INLINE_VALUES", 0)

    async def scenario(world: World) -> None:
        world.learn(0.25, tokens=100)
        proposal = world.proposal()
        with world.ledger.weights_lock:  # an inner step
            contributing = asyncio.ensure_future(world.member.take_part(proposal))
            await asyncio.sleep(0.05)
            world.member.abort(proposal.id, by=proposal.opener)
            await asyncio.sleep(0.05)
        with pytest.raises(PeerRefused, match="over"):
            await contributing
        assert not world.ledger.outstanding() and not world.sent

    play(scenario)


def test_failed_proposal_keeps_only_its_bytes(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        world.learn(0.25, tokens=100)
        proposal = world.proposal()
        await world.member.take_part(proposal)
        world.member.abort(proposal.id, by=proposal.opener)
        await asyncio.sleep(0.01)
        contribution = world.ledger._contributions[proposal.id]
        assert isinstance(contribution, SentContribution)
        assert torch.allclose(contribution.absorbed_values()[:].max(), torch.tensor(0.25), atol=0.02)

    play(scenario)


def test_empty_contribution_is_sent_to_every_reducer(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        assert (await world.member.take_part(world.proposal()))["tokens"] == 0
        await world.all_sent(2)
        assert [(tokens, body) for _, _, tokens, body in world.sent] == [(0, b"")] * 2

    play(scenario)


def test_a_part_of_its_own_is_not_sent(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        world.learn(0.25, tokens=100)
        await world.member.take_part(proposal := world.proposal(reducers=(0, 2)))
        await world.all_sent(1)
        await asyncio.sleep(0.02)
        assert [index for _, index, _, _ in world.sent] == [1]
        me = proposal.members.index(world.ids[0])
        assert world.member.reducer._gathered[proposal.id].received[0][me].tokens == 100

    play(scenario)


def test_a_link_that_ends_costs_a_moment_and_not_the_round(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        world.learn(0.25, tokens=100)
        world.failures = [PeerGone("the link ended") for _ in range(5)]
        await world.member.take_part(world.proposal())
        await world.all_sent(2)
        assert sorted(index for _, index, _, _ in world.sent) == [0, 1]

    play(scenario)


def test_refused_part_is_not_sent_again(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        world.learn(0.25, tokens=100)
        world.failures = [PeerRefused("a second push")]
        await world.member.take_part(world.proposal())
        await world.all_sent(1)
        await asyncio.sleep(0.05)
        assert len(world.sent) == 1

    play(scenario)


def test_aborted_round_stops_sending(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        world.learn(0.25, tokens=100)
        world.failures = [PeerGone("cut off") for _ in range(1000)]
        proposal = world.proposal()
        await world.member.take_part(proposal)
        await asyncio.sleep(0.03)
        world.member.abort(proposal.id, by=world.ids[1])
        await asyncio.sleep(0.02)
        world.failures.clear()
        await asyncio.sleep(0.05)
        assert not world.sent

    play(scenario)


def test_non_finite_drift_is_refused(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        world.learn(float("nan"), tokens=100)
        with pytest.raises(PeerRefused, match="finite"):
            await world.member.take_part(world.proposal())
        assert world.ledger.pending_tokens == 0

    play(scenario)


def test_the_better_ranked_of_two_openers_gets_it(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        better, worse = policy.rendezvous_order(world.ids[1:], fragment=0, version=1)
        one, two = (world.proposal(opener=world.ids.index(peer_id)) for peer_id in (better, worse))
        assert world.member.refuse_reason(two) is None, "it is in no round yet"
        await world.member.take_part(two)
        assert world.member.in_round() and world.member.refuse_reason(one) is None
        await world.member.take_part(one)
        assert member.BUSY_REASON in str(world.member.refuse_reason(two))
        assert world.member.refuse_reason(one) is None, "asked once more, it takes part once more"

    play(scenario)


def test_a_round_with_other_bits_than_the_run_has_is_refused(play: Callable[[Scenario], None]) -> None:
    """Or one opener could have everybody send eight times as much."""

    async def scenario(world: World) -> None:
        for bits in (1, 2, 3, 8, 32):
            assert "bit width" in str(world.member.refuse_reason(world.proposal(bits=bits)))
        assert world.member.refuse_reason(world.proposal()) is None

    play(scenario)


@pytest.mark.parametrize("change", [{"version": 2}, {"version": 5}, {"base": "f" * 64}])
def test_a_round_on_another_version_is_refused(play: Callable[[Scenario], None], change: dict[str, Any]) -> None:
    async def scenario(world: World) -> None:
        assert "at version 0" in str(world.member.refuse_reason(world.proposal(**change)))

    play(scenario)


@pytest.mark.parametrize("at_once", [False, True])
def test_a_proposal_that_comes_twice_is_contributed_to_once(play: Callable[[Scenario], None], at_once: bool) -> None:
    """Found by scripts/faults.py: a second contribution took the place of the first one, whose bytes the reducers had.
    The commit then took more off the drift than was in it."""

    async def scenario(world: World) -> None:
        proposal = world.proposal()
        world.learn(0.1, 100)
        first = asyncio.create_task(world.member.take_part(proposal))
        if not at_once:
            assert (await first)["tokens"] == 100
        world.learn(0.1, 50)
        again = await world.member.take_part(proposal)
        assert again == await first, "the same answer, however late"
        await world.all_sent(2)
        await asyncio.sleep(0.02)
        assert len(world.sent) == 2 and {tokens for _, _, tokens, _ in world.sent} == {again["tokens"]}
        assert len(world.proposals) == 1
        assert world.ledger._contributions[proposal.id].tokens == again["tokens"]

    play(scenario)


def test_a_flood_of_proposals_is_not_remembered_for_ever_and_stops_nobody(
    play: Callable[[Scenario], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member, "MAX_TAKEN", 3)

    async def scenario(world: World) -> None:
        world.learn(0.1, 100)
        for nonce in range(10):
            proposal = world.proposal(nonce=nonce)
            assert (await world.member.take_part(proposal))["tokens"] == 100
        assert len(world.member._joined) == 3 and proposal.id in world.member._joined

    play(scenario)


def test_cancelled_request_still_completes_the_contribution(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        proposal = world.proposal()
        world.learn(0.1, 100)
        asked = asyncio.create_task(world.member.take_part(proposal))
        await asyncio.sleep(0)
        asked.cancel()
        await world.all_sent(2)
        assert isinstance(world.ledger._contributions[proposal.id], SentContribution)
        assert (await world.member.take_part(proposal))["tokens"] == 100

    play(scenario)


def test_the_end_of_a_proposal_may_come_before_its_beginning(play: Callable[[Scenario], None]) -> None:
    """Found by scripts/faults.py: a peer sat in a round that was over until its time was, and refused others."""

    async def scenario(world: World) -> None:
        proposal = world.proposal()
        world.learn(0.1, 100)
        world.member.abort(proposal.id, by=world.ids[2])
        world.member.abort(["nonsense"], by=world.ids[1])
        world.member.abort("f" * 100_000, by=world.ids[1])
        assert len(world.member._over) == 1, "what others say is bounded"
        world.member.abort(proposal.id, by=world.ids[1])
        with pytest.raises(PeerRefused, match="over"):
            await world.member.take_part(proposal)
        assert not world.member.in_round() and not world.proposals and world.ledger.pending_tokens == 100
        other = world.proposal(nonce=1)
        world.member.abort(other.id, by=world.ids[2])
        assert (await world.member.take_part(other))["tokens"] == 100, "only its opener can end it"
        for _ in range(40):
            world.member.abort("e" * 64, by=world.ids[1])
        assert len(world.member._over) == member.KEPT_OVER

    play(scenario)


def test_proposals_of_versions_that_are_over_are_forgotten(
    play: Callable[[Scenario], None], signed_commit: Callable[..., Commit]
) -> None:
    async def scenario(world: World) -> None:
        await world.member.take_part(world.proposal())
        assert len(world.member._joined) == 1
        world.member.leave_version(signed_commit(version=1))
        assert not world.member._joined and not world.member.in_round()

    play(scenario)


def test_a_round_ends_with_its_opener_or_its_time(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        proposal = world.proposal(push_s=0.01)
        await world.member.take_part(proposal)
        assert world.member.in_round()
        world.member.abort(proposal.id, by=world.ids[2])
        world.member.abort("f" * 64, by=world.ids[1])
        assert world.member.in_round(), "somebody else cannot end it, nor another one"
        world.linked = False
        assert not world.member.in_round(), "its opener is gone"
        world.linked = True
        assert world.applier.attendance.current is not None
        world.applier.attendance.current.until = asyncio.get_running_loop().time()
        assert not world.member.in_round()
        world.member.abort(proposal.id, by=world.ids[1])
        assert world.applier.attendance.current is None

    play(scenario)


def test_a_result_is_kept_and_reported(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        world.learn(0.25, tokens=100)
        proposal = world.proposal()
        await world.member.take_part(proposal)
        for index, reducer in enumerate((1, 2)):
            header, data = world.result(proposal, index, reducer=reducer)
            world.member.receive_result(header, data, sender=world.ids[reducer])
            assert world.context.results.get(header["hash"]) == data
        assert [(index, contributors) for index, contributors, _ in world.results] == [
            (index, ((proposal.members.index(world.ids[0]), 100),)) for index in (0, 1)
        ]
        held = [world.applier.results._held[index][1] for index in (0, 1)]
        values = (await world.applier.results.average(proposal, held))[:]
        assert torch.allclose(values, torch.full((world.layout.numel,), 0.5), atol=1e-3)

    play(scenario)


def test_a_newer_result_of_a_part_takes_the_place_of_the_older(play: Callable[[Scenario], None]) -> None:
    """The reducer makes a second one without somebody who has died; there is never more than one a part in memory."""

    async def scenario(world: World) -> None:
        proposal = world.proposal()
        await world.member.take_part(proposal)
        for value in (0.5, 0.25, 0.125):
            header, data = world.result(proposal, 0, value=value)
            world.member.receive_result(header, data, sender=world.ids[1])
        assert world.applier.results._held == {0: (header["hash"], data)}

    play(scenario)


def test_results_of_rounds_that_it_is_not_in_are_not_held(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        proposal = world.proposal()
        header, data = world.result(proposal, 0)
        world.member.receive_result(header, data, sender=world.ids[1])
        assert not world.results, "it has never heard of that proposal"
        await world.member.take_part(proposal)
        await world.member.take_part(world.proposal(nonce=1))
        world.member.receive_result(header, data, sender=world.ids[1])
        assert len(world.results) == 1 and not world.applier.results._held

    play(scenario)


def test_malformed_result_changes_nothing(play: Callable[[Scenario], None]) -> None:
    async def scenario(world: World) -> None:
        proposal = world.proposal()
        await world.member.take_part(proposal)
        header, data = world.result(proposal, 0)
        many = header["contributors"] * 4
        changes = [
            {"part": None},
            {"part": 2},
            {"part": -1},
            {"part": True},
            {"contributors": None},
            {"contributors": many},
            {"contributors": [{"member": 0}]},
            {"hash": "0" * 64},
            {"hash": None},
            {"signature": "x"},
        ]
        for change in changes:
            with pytest.raises(BadMessage):
                world.member.receive_result({**header, **change}, data, sender=world.ids[1])
        with pytest.raises(BadMessage, match="another reducer's part"):
            world.member.receive_result(header, data, sender=world.ids[2])
        with pytest.raises(BadMessage, match="too long"):
            world.member.receive_result(header, data + bytes(999), sender=world.ids[1])
        assert not world.results and not world.applier.results._held
        world.member.receive_result(header, data, sender=world.ids[1])
        assert len(world.results) == 1

    play(scenario)


@pytest.mark.parametrize("small_values", [0, vectors.SMALL_VALUES])
def test_a_whitened_drift_is_sent_and_the_plain_one_absorbed(make_run, layout, keys, monkeypatch, small_values):
    monkeypatch.setattr(vectors, "SMALL_VALUES", small_values)
    run = make_run(whiten=True)
    world = World(run, layout, keys)
    matrix = torch.randn(20, 15, generator=torch.Generator().manual_seed(0)) * torch.linspace(0.2, 1, 15)
    world.parameters["matrix"].data -= matrix
    encoder = in_parts.ContributionEncoder(run, layout, world.ledger.contribute("round", 1), 32, bytes)
    wire = encoder.encode(0, layout.num_blocks)
    on_wire = compress.decompress_values(wire, layout.num_blocks, layout.num_fine_blocks, 32)
    assert torch.linalg.cond(dict(layout.views(on_wire))["matrix"]) < torch.linalg.cond(matrix) / 2
    torch.testing.assert_close(dict(layout.views(encoder.sent().decode()[:]))["matrix"], matrix, rtol=0, atol=1e-3)


@pytest.mark.parametrize("settings", [{"whiten": True}, {"error_feedback": 0.5}, {"adaptive": True}])
def test_what_a_peer_sends_does_not_depend_on_its_memory(make_run, layout, keys, settings):
    async def bytes_sent(keep):
        world = World(make_run(bits=BITS, tokens_per_round=1000, **settings), layout, keys, keep)
        for version in (1, 2):
            world.parameters["matrix"].data -= torch.randn(20, 15, generator=torch.Generator().manual_seed(version))
            world.ledger.trained(100)
            proposal = world.proposal(version=version, nonce=version)
            await world.member.take_part(proposal)
            await world.all_sent(2 * version)
            world.ledger.apply(replace(world.ledger.state, version=version), proposal.id, included=True)
        return [body for *_, body in world.sent]

    assert asyncio.run(bytes_sent(FULL_RETENTION)) == asyncio.run(bytes_sent(FILE_RETENTION))

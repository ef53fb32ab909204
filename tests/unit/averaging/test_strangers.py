"""Peers without a part in the training of a protected run, who lie or do nothing, in a simulated swarm."""

import asyncio
import hashlib
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import pytest
import torch

from simulators.faults.endpoint import Endpoint
from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.catch_up.donor import Donor
from swarm.averaging.commits.apply import CLAIM_LIMIT
from swarm.averaging.commits.messages import (
    Contributor,
    Part,
    PartResult,
    RoundInvitation,
    RoundProposal,
    make_commit,
    member_message,
    result_message,
)
from swarm.averaging.state import policy
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.config import RunConfig
from swarm.errors import PeerRefused
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status, Tip

pytestmark = pytest.mark.usefixtures("small_pieces")
STANDSTILL_S = 10.0
"""the longest time without a round that any stranger may bring about"""


class Stranger(Peer):
    """Speaks the protocol, and holds and trains nothing. It says that it is at the version that another peer has."""

    def __init__(self, world: World, key: Keypair) -> None:
        super().__init__(world, key)
        self.key, self.tip_of_all = key, next(iter(world.peers.values()))
        self.claim: Tip | None = None
        """the version that it says it has; None: that of the others"""

    def status(self) -> Status:
        tip = self.claim or self.tip_of_all.averager.tips()[0]
        return Status(
            run_id=self.world.run.run_id,
            name="stranger",
            role="trainer",
            tips=[tip],
            pending=[0],
        )

    def proposal(self, others: Iterable[str], *, push_s: float) -> RoundProposal:
        """Of the next version. All members reduce a part."""
        (version, digest, tokens), members = self.tip_of_all.tip, [self.id, *others]
        parts = policy.split_into_parts(self.world.layouts[0].num_blocks, members)
        return RoundProposal(
            fragment=0,
            version=version + 1,
            base=digest,
            members=members,
            parts=[Part(start=start, end=end, reducer=members.index(reducer)) for start, end, reducer in parts],
            nonce="0" * 16,
            push_s=push_s,
            bits=policy.round_bits(self.world.run, tokens),
        )


class Idle(Endpoint):
    """A key that says of itself what it must to be invited, and answers nothing."""

    def __init__(self, world: World, number: int) -> None:
        loop, key = world.around.loop, Keypair(hashlib.sha256(bytes([number])).digest())
        super().__init__(loop, world, key.peer_id, loop.process("idle"))
        self.register_handler("open", self._be_silent)
        world.arrives(self)

    async def _be_silent(self, *_: object) -> None:
        await asyncio.Event().wait()

    def hear(self, *_: object) -> None:
        """It does not care."""


Begin = Callable[..., tuple[World, list[Peer]]]


@pytest.fixture
def begin(make_run: Callable[..., RunConfig], layout: FragmentLayout, keys: list[Keypair]) -> Begin:
    """Some peers that train an open run."""

    def make(count: int) -> tuple[World, list[Peer]]:
        run = make_run({"total_tokens": 10**9}, bits=4, tokens_per_round=1000 * count, max_round_s=20.0)
        world = World(run, layout, seed=1)
        peers = [Peer(world, key) for key in keys[:count]]
        for peer in peers:
            peer.start()
        return world, peers

    return make


async def longest_standstill(peers: list[Peer], *, during_s: float) -> float:
    """Seconds without a new version at any of them."""
    clock = asyncio.get_running_loop().time
    until, newest, since, longest = clock() + during_s, 0, clock(), 0.0
    while clock() < until:
        await asyncio.sleep(0.1)
        longest = max(longest, clock() - since)
        version = min(peer.tip[0] for peer in peers)
        if version > newest:
            newest, since = version, clock()
    return longest


def check_only_own_tokens(peers: list[Peer]) -> None:
    """What is in the weights was trained here."""
    assert all(peer.tip[2] <= sum(peer.trained for peer in peers) for peer in peers)


@pytest.mark.slow
def test_a_commit_that_a_stranger_signs_alone_moves_nobody(begin: Begin, keys: list[Keypair]) -> None:
    async def scenario() -> None:
        world, peers = begin(3)
        stranger = Stranger(world, keys[7])
        stranger.start_beating()
        await asyncio.sleep(20)
        made: dict[str, bytes] = {}
        asked = []

        async def result(link: Any, header: dict[str, Any], body: bytes) -> tuple[dict[str, Any], bytes]:
            asked.append(link.peer_id)
            return {}, made[header["hash"]]

        stranger.methods["result"] = result
        for _ in range(10):
            proposal, layout = stranger.proposal((), push_s=10.0), world.layouts[0]
            tokens, results = CLAIM_LIMIT * world.run.averaging.tokens_per_round, []
            named = [Contributor(member=0, tokens=tokens)]
            for index, part in enumerate(proposal.parts):
                values = torch.ones((part.end - part.start) * BLOCK_VALUES)
                data = compress.compress_values(values, layout.fine_in(part.start, part.end), proposal.bits)
                digest = hashlib.sha256(data).hexdigest()
                made[digest] = data
                signature = stranger.key.sign(result_message(proposal.id, index, named, digest, digest)).hex()
                results.append(PartResult(hash=digest, signature=signature, worksheet=digest))
            signature = stranger.key.sign(member_message(proposal.id, tokens)).hex()
            commit = make_commit(stranger.key, proposal, named, results, [signature])
            for peer in peers:
                await stranger.notify(peer.id, "commit", {"commit": commit.document}, deadline_s=5.0)
            await asyncio.sleep(1.0)
        assert not asked, "nobody even wants the weights"
        check_only_own_tokens(peers)

    play(scenario())


@pytest.mark.slow
def test_a_version_that_a_stranger_alone_claims_moves_nobody(begin: Begin, keys: list[Keypair]) -> None:
    """However many tokens it says it has, and though it gives the weights to whoever asks."""

    async def scenario() -> None:
        world, peers = begin(3)
        await asyncio.sleep(20)
        stranger, numel = Stranger(world, keys[7]), world.layouts[0].numel
        made_up = GlobalState(0, 7, 10**15, torch.randn(numel), (torch.zeros(numel),))
        donor = Donor(lambda: [made_up], asyncio.get_running_loop().time)

        async def state(link: Any, header: dict[str, Any], body: bytes) -> tuple[dict[str, Any], bytes]:
            return donor.manifest(header.get("digest"))

        async def chunk(link: Any, header: dict[str, Any], body: bytes) -> tuple[dict[str, Any], bytes]:
            return {}, await donor.chunk(header["digest"], header["index"])

        async def knows(link: Any, header: dict[str, Any], body: bytes) -> tuple[dict[str, Any], bytes]:
            return {"known": header["digest"] == made_up.digest}, b""

        async def commits(link: Any, header: dict[str, Any], body: bytes) -> tuple[dict[str, Any], bytes]:
            return {}, b'{"commits":[]}'

        stranger.methods |= {"manifest": state, "chunk": chunk, "knows": knows, "commits": commits}
        stranger.claim = Tip(version=7, digest=made_up.digest, tokens=made_up.tokens)
        stranger.start_beating()
        assert await longest_standstill(peers, during_s=30) < STANDSTILL_S
        check_only_own_tokens(peers)
        assert all(peer.averager.swarm_tokens() == peer.tip[2] for peer in peers), "nor does it end the run"

    play(scenario())


@pytest.mark.slow
def test_a_stranger_opens_no_round_where_others_have_trained(begin: Begin, keys: list[Keypair]) -> None:
    """It would give its members ten minutes, and never end it."""

    async def scenario() -> None:
        world, peers = begin(3)
        stranger = Stranger(world, keys[7])
        stranger.start_beating()
        await asyncio.sleep(20)

        reasons = Counter[str]()

        async def open_again_and_again() -> None:
            while True:
                proposal = RoundInvitation(proposal=stranger.proposal([peer.id for peer in peers], push_s=600.0))
                for peer in peers:
                    try:
                        answer, _ = await stranger.call(peer.id, "open", proposal.model_dump(), deadline_s=5.0)
                        reasons[str(answer)] += 1
                    except PeerRefused as error:
                        reasons[str(error)] += 1
                await asyncio.sleep(0.5)

        proposal = asyncio.ensure_future(open_again_and_again())
        assert await longest_standstill(peers, during_s=30) < STANDSTILL_S
        proposal.cancel()
        assert reasons.keys() == {"a known contributor will open it", "{'elsewhere': True}"}

    play(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("count", [20, 200])
def test_idle_peers_keep_nobody_out_of_the_rounds(begin: Begin, count: int) -> None:
    """They say that they hold the fragment, and answer nothing. There are places for 64."""

    async def scenario() -> None:
        world, peers = begin(6)
        await asyncio.sleep(20)
        before = peers[0].tip[0]
        idle = [Idle(world, number) for number in range(count)]

        async def say_so() -> None:
            while True:
                for peer in peers:
                    status = peer.status().model_copy(update={"name": "idle", "pending": [0], "tokens_per_s": 0.0})
                    for one in idle:
                        peer.hear(one.id, status)
                await asyncio.sleep(1.5)

        saying = asyncio.ensure_future(say_so())
        standstill = await longest_standstill(peers, during_s=30)
        saying.cancel()
        rounds = [event for event in peers[0].rounds() if event.version > before]
        assert standstill < STANDSTILL_S
        assert [event.contributors for event in rounds] == [len(peers)] * len(rounds)

    play(scenario())

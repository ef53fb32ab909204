"""A malicious peer that has trained nothing and sends well-formed lies.

It announces and serves invented versions, signs commits alone, and opens rounds that it never finishes. The checker
notices if a peer accepts any of this, because its tokens were never offered (invariants.py).
"""

import asyncio
import hashlib
import random
from collections.abc import Callable, Iterable
from typing import Any

import torch

from simulators.faults.endpoint import Answer, Endpoint
from simulators.faults.peer import Environment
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
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.errors import NetworkError, PeerRefused
from swarm.network.discovery.peer_directory import HEARTBEAT_S
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status, Tip

KEY = Keypair(b"liar" * 8)
CLAIMED_TOKENS = 10**13
PUSH_S = 600.0
COMES_S = 5.0
"""When it appears. The run has started by then: whom its first peers trust is not tested here"""


class Liar(Endpoint):
    def __init__(self, around: Environment, victims: Iterable[str], rng: random.Random) -> None:
        """`victims`: ids of the peers that it tries to mislead."""
        super().__init__(around.loop, around.network, KEY.peer_id, around.loop.process("liar"))
        self._around, self._rng = around, rng
        self._heard: dict[str, Status | None] = dict.fromkeys(victims)
        self._results: dict[str, bytes] = {}
        self._made_up = {index: _made_up_state(index, layout.numel) for index, layout in enumerate(around.layouts)}
        donors = {index: _donor(state, around.loop.time) for index, state in self._made_up.items()}

        async def manifest(link: Any, header: dict[str, Any], body: bytes) -> Answer:
            return donors[header["fragment"]].manifest(header.get("digest"))

        async def chunk(link: Any, header: dict[str, Any], body: bytes) -> Answer:
            return {}, await donors[header["fragment"]].chunk(header["digest"], header["index"])

        async def knows(link: Any, header: dict[str, Any], body: bytes) -> Answer:
            return {"known": True}, b""

        async def commits(link: Any, header: dict[str, Any], body: bytes) -> Answer:
            return {}, b'{"commits":[]}'

        async def result(link: Any, header: dict[str, Any], body: bytes) -> Answer:
            if header["hash"] not in self._results:
                raise PeerRefused("this peer does not have those bytes")
            return {}, self._results[header["hash"]]

        for method in (manifest, chunk, knows, commits, result):
            self.register_handler(method.__name__, method)
        around.network.arrives(self)
        self.process.begin(self._lie_forever())

    def hear(self, peer_id: str, status: Status, told: Iterable[str] = ()) -> None:
        """Receive the status of an honest peer."""
        self._heard[peer_id] = status

    async def _lie_forever(self) -> None:
        await asyncio.sleep(COMES_S)
        while True:
            await asyncio.sleep(HEARTBEAT_S * self._rng.uniform(0.3, 1.2))
            known = [status for status in self._heard.values() if status is not None and status.held()]
            for peer_id in list(self._heard):
                self._beat(peer_id, known[-1] if known and self._rng.random() < 0.7 else None)
            if known:
                status = self._rng.choice(known)
                index, tip = self._rng.choice(sorted(status.held().items()))
                lie = self._rng.choice((self._sign_alone, self._open_and_fall_silent))
                try:
                    await asyncio.wait_for(lie(index, tip), 5.0)
                except TimeoutError, NetworkError:
                    continue

    def _beat(self, peer_id: str, like: Status | None) -> None:
        """Send a status: a copy of an honest peer's, or one with invented versions."""
        count = len(self._around.layouts)
        if like is not None:
            status = like.model_copy(update={"name": "liar"})
        else:
            tips: list[Tip | None] = [
                Tip(version=state.version, digest=state.digest, tokens=state.tokens)
                for _, state in sorted(self._made_up.items())
            ]
            status = Status(
                run_id=self._around.run.run_id,
                name="liar",
                role="trainer",
                tips=tips,
                pending=[0] * count,
            )
        link = self.network.try_link(self, peer_id)
        if link is not None:
            other: Any = link.other(self)
            self.network.send(link, self, lambda: other.process.post(other.hear, self.id, status, ()))

    def _proposal(self, index: int, tip: Tip, members: list[str], push_s: float) -> RoundProposal:
        run = self._around.run
        return RoundProposal(
            fragment=index,
            version=tip.version + 1,
            base=tip.digest,
            members=members,
            parts=[Part(start=0, end=self._around.layouts[index].num_blocks, reducer=0)],
            nonce=f"{self._rng.getrandbits(64):016x}",
            push_s=push_s,
            bits=policy.round_bits(run, tip.tokens),
        )

    async def _sign_alone(self, index: int, tip: Tip) -> None:
        """Send a commit in which no other peer took part."""
        layout, run = self._around.layouts[index], self._around.run
        proposal = self._proposal(index, tip, [self.id], 10.0)
        data = compress.compress_values(
            torch.ones(layout.num_blocks * BLOCK_VALUES), layout.num_fine_blocks, proposal.bits
        )
        digest, tokens = hashlib.sha256(data).hexdigest(), CLAIM_LIMIT * run.averaging.tokens_per_round
        self._results[digest] = data
        named = [Contributor(member=0, tokens=tokens)]
        signature = KEY.sign(result_message(proposal.id, 0, named, digest, digest)).hex()
        commit = make_commit(
            KEY,
            proposal,
            named,
            [PartResult(hash=digest, signature=signature, worksheet=digest)],
            [KEY.sign(member_message(proposal.id, tokens)).hex()],
        )
        for peer_id in list(self._heard):
            await self.notify(peer_id, "commit", {"commit": commit.document}, deadline_s=1.0)

    async def _open_and_fall_silent(self, index: int, tip: Tip) -> None:
        proposal = self._proposal(index, tip, [self.id, *self._heard], PUSH_S)
        for peer_id in list(self._heard):
            await self.notify(peer_id, "open", RoundInvitation(proposal=proposal).model_dump(), deadline_s=1.0)


def _made_up_state(index: int, numel: int) -> GlobalState:
    return GlobalState(index, 10**6, CLAIMED_TOKENS, torch.full((numel,), 7.0), (torch.zeros(numel),))


def _donor(state: GlobalState, clock: Callable[[], float]) -> Donor:
    return Donor(lambda: [state], clock)

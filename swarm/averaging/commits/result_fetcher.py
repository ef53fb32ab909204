"""Gets the results that a commit names by their hashes, decodes them, and checks their size."""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Callable, Sequence
from functools import partial

import torch

from swarm.averaging.commits.context import Context
from swarm.averaging.commits.messages import Commit, Part, RoundProposal
from swarm.averaging.state import result_size
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.config import RunConfig
from swarm.errors import BadMessage, NetworkError, PeerRefused

PUSHED_S, SLOW_BYTES_PER_S = 3.0, 128e3
"""a result that its reducer pushes is fetched after this time, and the time that its bytes take at 1 Mbit/s"""
FETCH_S = 30.0
PUSH_CHECK_S = 0.5
"""how often to check that a reducer is alive whose result is awaited"""


class ResultFetcher:
    def __init__(self, context: Context, layout: FragmentLayout, gets_results_pushed: Callable[[str], bool]) -> None:
        self._context, self._layout, self._gets_results_pushed = context, layout, gets_results_pushed
        self._held: dict[int, tuple[str, bytes]] = {}
        """part -> (hash, bytes) of its newest result"""

    def hold(self, index: int, data: bytes, result_hash: str) -> None:
        """Keep the result of a part until the next commit. A small `ResultStore` has no room for a whole round."""
        self._held[index] = result_hash, data

    async def gather(self, commit: Commit, source: str) -> torch.Tensor:
        """The average of all parts, fp32 [numel], from the bytes that the reducers have signed for."""
        proposal, me = commit.proposal, self._context.keypair.peer_id
        held = dict(self._held.values())
        if self._gets_results_pushed(proposal.id):
            # reducers send them to all members at once: what is still missing after that was lost on its way
            size = sum(self.part_bytes(proposal, part) for part in proposal.parts)
            limit_s = min(proposal.push_s, PUSHED_S + size / SLOW_BYTES_PER_S)
            await asyncio.gather(
                *(
                    self._await_pushed(result.hash, proposal.reducer_of(part), limit_s)
                    for part, result in zip(proposal.parts, commit.results, strict=True)
                    if result.hash not in held
                )
            )
            held.update(self._held.values())

        async def data_of(index: int, part: Part, result_hash: str) -> bytes:
            if result_hash in held:
                return held[result_hash]
            holders, relay = sources_of_part(commit, index, me=me, source=source)
            return await self._fetch(result_hash, holders, self.part_bytes(proposal, part), relay=relay)

        encoded = await asyncio.gather(
            *(
                data_of(index, part, result.hash)
                for index, (part, result) in enumerate(zip(proposal.parts, commit.results, strict=True))
            )
        )
        self._held.clear()
        return await self._context.compute(partial(self._decode, proposal, encoded), num_values=self._layout.numel)

    def _decode(self, proposal: RoundProposal, encoded: Sequence[bytes]) -> torch.Tensor:
        """The parts of a valid proposal cover the fragment, so every value is written."""
        average = torch.empty(self._layout.numel)
        for part, data in zip(proposal.parts, encoded, strict=True):
            out = average[part.start * BLOCK_VALUES : part.end * BLOCK_VALUES]
            fine = self._layout.fine_in(part.start, part.end)
            compress.decompress_values(data, part.end - part.start, fine, proposal.bits, out=out)
        return average

    async def _await_pushed(self, result_hash: str, reducer: str, limit_s: float) -> None:
        """Wait for a result that its reducer pushes, instead of fetching it as well."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + limit_s
        while loop.time() < deadline and self._context.endpoint.is_responsive(reducer):
            if await self._context.results.arrival(result_hash, timeout_s=PUSH_CHECK_S):
                return

    async def _fetch(self, result_hash: str, holders: list[str], size: int, *, relay: str) -> bytes:
        data = self._context.results.get(result_hash)
        problem: NetworkError | None = None
        alive = self._context.directory.alive()  # dialling a dead peer takes long
        for holder in sorted(dict.fromkeys(holders), key=lambda peer_id: peer_id not in alive):
            if data is not None:
                break
            if holder == self._context.keypair.peer_id:
                continue
            try:
                header = {"hash": result_hash, "wait": holder == relay}
                _, body = await self._context.call(holder, "result", header, deadline_s=FETCH_S, max_answer=size)
                if hashlib.sha256(body).hexdigest() != result_hash:
                    raise BadMessage(f"{holder[-6:]} sent other bytes than the hash says")
                data = body
            except NetworkError as error:
                if not isinstance(problem, PeerRefused):  # a refusal leads to a download, and a dead peer to a retry
                    problem = error
        if data is None:
            raise problem or PeerRefused("nobody else was in that round")
        self._context.results.put(data)  # from here others can fetch it too
        return data

    def part_bytes(self, proposal: RoundProposal, part: Part) -> int:
        """The most bytes that a contribution to this part, or its result, may have."""
        fine = self._layout.fine_in(part.start, part.end)
        return compress.max_size(fine, part.end - part.start - fine, proposal.bits)


def sources_of_part(commit: Commit, part: int, *, me: str, source: str = "") -> tuple[list[str], str]:
    """(peers that should have a part's result, in the order in which to ask them; the one of them that may be about to
    receive it, so that it pays to wait for its answer, or ""). `source`: the peer that sent the commit.

    Members of a round are sent all results and rarely miss one. A peer without a place in a crowded round is sent none.
    It asks the peer that sent the commit, then the members, in an order that differs from peer to peer. In a subgroup
    (averaging/round/subgroup.py) each part is fetched from the leader by one peer, and by the others from that one.
    Otherwise the leader would send the whole fragment to each of six peers.
    """
    proposal = commit.proposal
    if not proposal.crowded or me in proposal.members:
        everybody = [proposal.reducer_of(proposal.parts[part]), *proposal.members, *([source] if source else [])]
        return everybody, ""
    others = sorted(proposal.members, key=lambda peer_id: hashlib.sha256(f"{part}/{me}/{peer_id}".encode()).digest())
    found = commit.subgroup_with(me)
    if found is None:
        return [*([source] if source else []), *others], ""
    leader, subgroup = found
    relays = sorted(subgroup.tokens.keys() - {leader})
    relay = relays[part % len(relays)]
    return ([leader, *others], "") if relay == me else ([relay, leader, *others], relay)


class OversizedResult(BadMessage):
    """A commit has results that no honest reducer makes."""

    def __init__(self, reducers: set[str]) -> None:
        super().__init__("a commit with a result that is far too large")
        self.reducers = reducers


def check_sizes(run: RunConfig, base: GlobalState, commit: Commit, peaks: torch.Tensor) -> None:
    """Raises OversizedResult. `peaks`: `result_size.block_peaks` of the commit's results."""
    proposal, tokens = commit.proposal, [contributor.tokens for contributor in commit.contributors]
    limit = result_size.TOLERATED * result_size.size_limit(run, base, tokens, proposal.members)
    if limit < math.inf and (
        reducers := {
            proposal.reducer_of(part)
            for part in proposal.parts
            if result_size.size_of_peaks(peaks[part.start : part.end]) > limit
        }
    ):
        raise OversizedResult(reducers)

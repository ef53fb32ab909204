"""Gets the results that a commit names by their hashes, decodes them, and checks their size."""

import asyncio
import hashlib
import math
from collections.abc import Awaitable, Iterable, Sequence
from functools import partial

import torch

from swarm.averaging.commits.attendance import Attendance
from swarm.averaging.commits.messages import Commit, Part, RoundProposal
from swarm.averaging.commits.result_log import ResultLog
from swarm.averaging.context import RoundContext
from swarm.averaging.state import result_size, vectors
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.vectors import LazyVector
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.codec.round_codec import codec_of
from swarm.codec.seekable import KeptPart, to_seekable
from swarm.config import RunConfig
from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.host.blobs import Blob, sha256_of

PUSHED_S, SLOW_BYTES_PER_S = 3.0, 128e3
"""A result that its reducer pushes is fetched after this time, and the time that its bytes take at 1 Mbit/s"""
FETCH_S = 30.0
"""The deadline of a request, in addition to the time that a result takes at that rate"""
PUSH_CHECK_S = 0.5
"""How often to check that a reducer is alive whose result is awaited"""


class ResultFetcher:
    def __init__(self, context: RoundContext, layout: FragmentLayout, log: ResultLog, attendance: Attendance) -> None:
        self.log = log
        self._context = context
        self._layout = layout
        self._attendance = attendance
        self._held: dict[int, tuple[str, Blob]] = {}
        """The hash and the bytes of each part's newest result"""

    def hold(self, index: int, data: Blob, result_hash: str) -> None:
        """Keep the result of a part until the next commit. A small `ResultStore` has no room for a whole round."""
        self._held[index] = result_hash, data

    async def gather(self, commit: Commit, source: str) -> list[Blob]:
        """The result of each part: the bytes that its reducer has signed for."""
        proposal = commit.proposal
        held = dict(self._held.values())
        if proposal.id in self._attendance.expected:
            # reducers send them to all members at once: what is still missing after that was lost on its way
            size = sum(self.part_bytes(proposal, part) for part in proposal.parts)
            limit_s = min(proposal.push_s, PUSHED_S + size / SLOW_BYTES_PER_S)
            await asyncio.gather(
                *(
                    self._await_pushed(result.hash, proposal, part, limit_s)
                    for part, result in zip(proposal.parts, commit.results, strict=True)
                    if result.hash not in held
                )
            )
            held.update(self._held.values())

        async def data_of(index: int, result_hash: str) -> Blob:
            data = held.get(result_hash) or self._context.results.get(result_hash) or await self.log.read(result_hash)
            if data is None:
                data = self._context.hold(await self._fetch(commit, index, source))
                self._context.results.put(data)  # from here others can fetch it too
            return self._context.hold(data)

        encoded = await _all_or_none(data_of(index, result.hash) for index, result in enumerate(commit.results))
        self._held.clear()
        return encoded

    async def spool(self, commit: Commit, source: str) -> None:
        """Fetch the results of a commit that cannot be applied yet, and write them to the log."""

        async def spool_part(index: int, result_hash: str) -> None:
            if result_hash not in self.log:
                await self.log.write(commit.proposal.version, {result_hash: await self._fetch(commit, index, source)})

        await _all_or_none(spool_part(index, result.hash) for index, result in enumerate(commit.results))

    async def average(self, proposal: RoundProposal, encoded: Sequence[Blob]) -> LazyVector:
        """The values of what `gather` has returned, which are decoded when they are read. Raises BadMessage and
        OSError."""
        parts: list[KeptPart] = []
        for part, data in zip(proposal.parts, encoded, strict=True):
            shape = self._layout.part_shape(part.start, part.end, proposal.bits)
            compute = partial(self._context.compute, num_values=shape.num_blocks * BLOCK_VALUES)
            if self._context.states.reads_by_range:
                seekable = await compute(partial(to_seekable, data, shape))
                parts.append(await self.log.append(proposal.version, sha256_of(data), seekable))
            else:
                parts.append(await compute(codec_of(self._context.run, shape.bits).kept(data, shape).open))
        return vectors.decoded(parts)

    async def _await_pushed(self, result_hash: str, proposal: RoundProposal, part: Part, limit_s: float) -> None:
        """Wait for a result that its reducer pushes, instead of fetching it as well."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + limit_s
        reducer = proposal.reducer_of(part)
        while loop.time() < deadline and self._context.endpoint.is_responsive(reducer):
            if await self._context.results.arrival(result_hash, timeout_s=PUSH_CHECK_S):
                return
            status = self._context.directory.alive().get(reducer)
            if status and (tip := status.tip(proposal.fragment)) and tip.version > proposal.version + 1:
                return  # it was sent long ago, while this peer slept

    async def _fetch(self, commit: Commit, index: int, source: str) -> Blob:
        """Get the result of one part from the first of its holders that has room for a request."""
        context = self._context
        me = context.keypair.peer_id
        result_hash = commit.results[index].hash
        size = self.part_bytes(commit.proposal, commit.proposal.parts[index])
        deadline_s = FETCH_S + size / SLOW_BYTES_PER_S
        sources = sources_of_part(commit, index, me=me, source=source)
        holders = [peer_id for peer_id in dict.fromkeys(sources) if peer_id != me]
        problem: NetworkError | None = None
        while holders:
            alive = context.directory.alive()  # dialing a dead peer takes long
            candidates = [peer_id for peer_id in holders if peer_id in alive] or holders
            async with context.windows.reserve(candidates, size, is_urgent=True) as holder:
                holders.remove(holder)
                if (data := context.results.get(result_hash)) is not None:
                    return data
                try:
                    header = {"hash": result_hash}
                    _, data = await context.call(holder, "result", header, deadline_s=deadline_s, max_answer=size)
                    if hashlib.sha256(data).hexdigest() != result_hash:
                        raise BadMessage(f"{holder[-6:]} sent other bytes than the hash says")
                    return data
                except NetworkError as error:
                    if not isinstance(problem, PeerRefused):  # a refusal leads to a download, a dead peer to a retry
                        problem = error
        raise problem or PeerRefused("nobody else was in that round")

    def usual_bytes(self, bits: int) -> int:
        """The usual size of all results of a round."""
        if bits not in compress.USUAL_BITS:  # another peer's commit can name any number
            return self._layout.numel * bits // 8
        return self._layout.usual_bytes(self._context.run, bits)

    def part_bytes(self, proposal: RoundProposal, part: Part) -> int:
        """The most bytes that a contribution to this part, or its result, may have."""
        shape = self._layout.part_shape(part.start, part.end, proposal.bits)
        return codec_of(self._context.run, proposal.bits).max_bytes(shape)


async def _all_or_none[T](fetches: Iterable[Awaitable[T]]) -> list[T]:
    """Like `asyncio.gather`, but a failure cancels the rest, which would fill the line in vain."""
    tasks = [asyncio.ensure_future(fetch) for fetch in fetches]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


def sources_of_part(commit: Commit, part: int, *, me: str, source: str = "") -> list[str]:
    """The peers that should have a part's result, in the order in which to ask them. `source` has sent the commit.

    Members of a round are sent all results and rarely miss one. A peer without a place in a crowded round is sent none.
    It asks the members in an order that differs from peer to peer, so that they share the work.
    """
    proposal = commit.proposal
    senders = [source] if source else []
    if not proposal.crowded or me in proposal.members:
        return [proposal.reducer_of(proposal.parts[part]), *proposal.members, *senders]
    others = sorted(proposal.members, key=lambda peer_id: hashlib.sha256(f"{part}/{me}/{peer_id}".encode()).digest())
    return [*senders, *others]


class OversizedResult(BadMessage):
    """A commit has results that no honest reducer makes."""

    def __init__(self, reducers: set[str]) -> None:
        super().__init__("a commit with a result that is far too large")
        self.reducers = reducers


def check_sizes(run: RunConfig, base: GlobalState, commit: Commit, peaks: torch.Tensor) -> None:
    """Check that no result of the commit is too large. Raises OversizedResult. `peaks`: `result_size.block_peaks` of
    the commit's results."""
    proposal = commit.proposal
    tokens = [contributor.tokens for contributor in commit.contributors]
    limit = result_size.TOLERATED * result_size.size_limit(run, base, tokens, proposal.members)
    if limit < math.inf and (
        reducers := {
            proposal.reducer_of(part)
            for part in proposal.parts
            if result_size.size_of_peaks(peaks[part.start : part.end]) > limit
        }
    ):
        raise OversizedResult(reducers)

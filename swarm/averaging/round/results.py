"""Collects a result for each part of a proposal, all of the same contributors."""

import asyncio
import contextlib
import logging
from collections.abc import Sequence

from swarm.averaging.commits.messages import ContributorTokens, PartResult, RoundProposal
from swarm.averaging.context import RoundContext
from swarm.averaging.round.inbox import ResultInbox, is_signed
from swarm.averaging.round.reducer import PartReducer
from swarm.errors import BadMessage, NetworkError
from swarm.network.wire import records

REDUCTIONS = 3
"""The number of times that the reducers are asked for a result without the members that are missing."""
REDUCER_CHECK_S = 0.25
"""The interval between liveness checks of the reducers while waiting for results."""

log = logging.getLogger(__name__)


class ResultCollector:
    """Collects one fragment's results, for one proposal at a time. `reducer` reduces this peer's own parts.

    With `is_large`, the deadline begins again with the result of each part."""

    def __init__(
        self, context: RoundContext, reducer: PartReducer, inbox: ResultInbox, *, is_large: bool = False
    ) -> None:
        self._context = context
        self._reducer = reducer
        self._inbox = inbox
        self._is_large = is_large
        self._me = context.keypair.peer_id

    async def collect(
        self, proposal: RoundProposal, contributors: ContributorTokens, *, all_spoke: bool
    ) -> tuple[list[PartResult] | None, ContributorTokens, set[str]]:
        """(results, their contributors, reducers that failed). There are no results if a reducer failed or no
        contributor is left. `all_spoke` means that every member has answered, so the reducers need not be asked."""
        made = await self._made(proposal, contributors) if all_spoke else None
        if made is not None:
            return made, contributors, set()
        return await self._without_the_missing(proposal, contributors)

    async def _made(self, proposal: RoundProposal, contributors: ContributorTokens) -> list[PartResult] | None:
        """Return the results that the reducers send without being asked. Returns None if a reducer or a contributor is
        gone or times out."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + proposal.push_s
        reducers = {proposal.reducer_of(part) for part in proposal.parts}
        others = (reducers | {proposal.members[member] for member, _ in contributors}) - {self._me}
        num_results = 0
        while loop.time() < deadline:
            self._inbox.has_news.clear()
            made = [self._inbox.signed_result(index, contributors) for index in range(len(proposal.parts))]
            results = [result for result in made if result is not None]
            if len(results) == len(made):
                return results
            if self._is_large and len(results) > num_results:
                num_results = len(results)
                deadline = loop.time() + proposal.push_s
            if not all(self._context.endpoint.is_responsive(peer_id) for peer_id in others):
                return None
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._inbox.has_news.wait(), REDUCER_CHECK_S)
        return None

    async def _without_the_missing(
        self, proposal: RoundProposal, contributors: ContributorTokens
    ) -> tuple[list[PartResult] | None, ContributorTokens, set[str]]:
        failed: set[str] = set()
        for _ in range(REDUCTIONS):
            answers = await asyncio.gather(
                *(self._reduce_at(proposal, index, contributors) for index in range(len(proposal.parts))),
                return_exceptions=True,
            )
            missing: set[int] = set()
            results: list[PartResult] = []
            for part, answer in zip(proposal.parts, answers, strict=True):
                if isinstance(answer, PartResult):
                    results.append(answer)
                elif isinstance(answer, NetworkError):
                    log.info(
                        "fragment %d: %s cannot reduce: %s", proposal.fragment, proposal.reducer_of(part)[-6:], answer
                    )
                    failed.add(proposal.reducer_of(part))
                elif isinstance(answer, BaseException):
                    raise answer
                else:
                    missing |= answer
            if len(results) == len(proposal.parts):
                return results, contributors, failed
            self._context.unlinked.note(_missing_by_reducer(proposal, answers), asyncio.get_running_loop().time())
            contributors = tuple(c for c in contributors if c[0] not in missing)
            if failed or not missing or not contributors:
                break
        return None, contributors, failed

    async def _reduce_at(
        self, proposal: RoundProposal, part: int, contributors: ContributorTokens
    ) -> PartResult | set[int]:
        """Return the reducer's result, or the members whose contribution it lacks."""
        reducer = proposal.reducer_of(proposal.parts[part])
        header = {
            "fragment": proposal.fragment,
            "id": proposal.id,
            "part": part,
            "contributors": [{"member": member, "tokens": tokens} for member, tokens in contributors],
        }
        if reducer == self._me:
            answer = await self._reducer.reduce(header, asker=reducer)
        else:
            answer = await self._context.ask(reducer, "reduce", header, deadline_s=proposal.push_s + 5.0)
        missing = answer.get("missing")
        if missing is None:
            result = records.parse(PartResult, answer)
            if not is_signed(proposal, part, contributors, result):
                raise BadMessage("a result that its reducer did not sign")
            return result
        if not isinstance(missing, list) or not all(type(member) is int for member in missing):
            raise BadMessage("an invalid list of missing members")
        return set(missing)


def _missing_by_reducer(
    proposal: RoundProposal, answers: Sequence[PartResult | set[int] | BaseException]
) -> dict[str, set[str]]:
    """For each reducer that answered, the members whose contributions it lacks. `answers` has one item per part."""
    missing: dict[str, set[str]] = {}
    for part, answer in zip(proposal.parts, answers, strict=True):
        if not isinstance(answer, BaseException):
            lacks = missing.setdefault(proposal.reducer_of(part), set())
            if isinstance(answer, set):
                lacks.update(peer_id for member, peer_id in enumerate(proposal.members) if member in answer)
    return missing

"""Asks other peers who has trained how much of a fragment (state/credit.py): for a state that is being downloaded, and
for people who watch a swarm."""

import asyncio
from collections.abc import Mapping, Sequence

from swarm.averaging.catch_up.tips import ASK_S
from swarm.averaging.network import Directory, Messenger
from swarm.averaging.state import credit
from swarm.averaging.state.agreement import UpdateAgreement, flagged_in_most
from swarm.averaging.state.credit import Credit
from swarm.errors import NetworkError, PeerGone
from swarm.network.wire import records

WITNESSES = 3
"""Peers that are asked for the same table, so that one of them alone cannot change it"""
ASK_AGAIN_S = 30.0


async def ask_credit(
    endpoint: Messenger,
    fragment: int,
    peers: Sequence[str],
    *,
    digest: str | None = None,
    deadlines_s: Sequence[float] = (ASK_S,),
) -> list[Credit]:
    """The tables that the first `WITNESSES` of these peers have for the state with this digest, or the first pages
    for their newest one. Each is asked once per deadline, and left out if it refuses or never answers."""
    return [table for table, _ in await _ask_witnesses(endpoint, fragment, peers, digest, deadlines_s)]


async def _ask_witnesses(
    endpoint: Messenger, fragment: int, peers: Sequence[str], digest: str | None, deadlines_s: Sequence[float]
) -> list[tuple[Credit, UpdateAgreement]]:
    async def ask(peer_id: str) -> tuple[Credit, UpdateAgreement] | None:
        header = {"fragment": fragment, "digest": digest, "all": digest is not None}
        for deadline_s in deadlines_s:
            try:
                answer, rest = await endpoint.call(
                    peer_id, "credit", header, deadline_s=deadline_s, max_answer=credit.MAX_REST_BYTES
                )
                return credit.parse_credit(answer.get("credit"), rest), records.parse(UpdateAgreement, answer)
            except PeerGone:
                continue
            except NetworkError:
                break
        return None

    answers = await asyncio.gather(*(ask(peer_id) for peer_id in peers[:WITNESSES]))
    return [answer for answer in answers if answer is not None]


class SwarmCredit:
    """Who has trained how much of the whole model, for a peer that holds a part of it or nothing."""

    def __init__(self, endpoint: Messenger, directory: Directory, num_fragments: int) -> None:
        self._endpoint = endpoint
        self._directory = directory
        self._num_fragments = num_fragments
        self._asked: dict[int, Credit] = {}
        self._unconfirmed: dict[int, Credit] = {}
        self._flagged: dict[int, list[str]] = {}
        self._refreshed_at = float("-inf")

    async def refresh(self, own: Mapping[int, Credit]) -> None:
        """Ask the holders of all fragments that are not this peer's `own`, unless that was done a moment ago."""
        now = asyncio.get_running_loop().time()
        if now - self._refreshed_at < ASK_AGAIN_S:
            return
        self._refreshed_at = now
        await asyncio.gather(*(self._ask(index) for index in range(self._num_fragments) if index not in own))

    async def _ask(self, fragment: int) -> None:
        tips = {peer_id: status.tip(fragment) for peer_id, status in self._directory.alive().items()}
        tokens = {peer_id: tip.tokens for peer_id, tip in tips.items() if tip is not None}
        newest_first = sorted(tokens, key=lambda peer_id: -tokens[peer_id])
        answers = await _ask_witnesses(self._endpoint, fragment, newest_first, None, (ASK_S,))
        if answers:
            self._asked[fragment] = credit.median_credit([table for table, _ in answers])
            self._unconfirmed[fragment] = credit.median_credit([one.unconfirmed for _, one in answers])
            self._flagged[fragment] = flagged_in_most([one.flagged for _, one in answers])

    def unconfirmed(self) -> Credit:
        """The part of each peer's credit that is unconfirmed, in the fragments that were asked for."""
        return credit.mean_credit(list(self._unconfirmed.values()))

    def flagged(self) -> list[str]:
        return flagged_in_most(list(self._flagged.values()))

    def of_model(self, own: Mapping[int, Credit]) -> Credit:
        """The mean over all fragments that are known. `own`: the tables of fragments that this peer holds."""
        return credit.mean_credit(list({**self._asked, **own}.values()))

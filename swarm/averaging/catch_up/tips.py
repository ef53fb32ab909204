"""Which version of a fragment to believe: of those that two peers attest, the one with most tokens.

Thus a single peer cannot make others take a state that no other peer has seen, by mistake or on purpose. Two peers
that collude can, as long as runs are open to everyone. Where a fragment has one holder only, its word is enough. After
a restart of the whole swarm, only one of several peers may know the newest version; it is then believed after
`ATTEST_S`, and the user is told.

The number of tokens that the swarm has trained is believed by the same rule. Tokens are counted by fragment. The
learning rate and the end of a run follow the fragment with the fewest tokens, so a peer that holds only some fragments
must ask about the others, and a single liar could end the run for all peers (I4).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass

from swarm.averaging.network import Messenger
from swarm.errors import NetworkError
from swarm.network.wire.records import Status, Tip

ATTEST_S = 10.0
"""After this time, a tip is taken that only one of several holders knows"""
ASK_S = 5.0
"""The deadline of one request"""
TIP_RETRY_S = 0.3
MAX_TIP_QUERIES = 8


@dataclass(frozen=True)
class AttestedTip:
    tip: Tip
    peers: list[str]
    """Peers that know the tip; the ones that named it come first"""
    num_holders: int
    """Peers that could have attested it"""


def rank_tips(tips: Iterable[Tip]) -> list[Tip]:
    """Different tips of one fragment, best first: most tokens, then the lower digest, as everywhere."""
    return sorted(set(tips), key=lambda tip: (-tip.tokens, tip.digest, tip.version))


async def choose_tip(
    endpoint: Messenger,
    ask_holders: Callable[[], Awaitable[Mapping[str, Tip | None]]],
    *,
    fragment: int,
    keep: bool = False,
) -> AttestedTip | None:
    """The best tip that two holders attest, or one where there is no other. After `ATTEST_S` it is the best tip that
    any peer has; None: no peer has named one.

    `ask_holders` is called at each attempt. It returns the holders of the fragment, with the tip that each proposes or
    with None. `keep`: see `peers_with_tip`.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + ATTEST_S
    while True:
        holders = await ask_holders()
        is_late = loop.time() >= deadline
        for tip in rank_tips(tip for tip in holders.values() if tip is not None):
            naming = [peer_id for peer_id, other in holders.items() if other == tip]
            others = [peer_id for peer_id in holders if peer_id not in naming]
            for attempt in range(2):
                if attempt:
                    await asyncio.sleep(TIP_RETRY_S)  # the others may be about to apply this version
                knowing = await peers_with_tip(endpoint, others, fragment=fragment, tip=tip, keep=keep)
                found = AttestedTip(tip, naming + knowing, len(holders))
                if len(found.peers) >= min(2, len(holders)):
                    return found
            if is_late:
                return found
        if is_late:
            return None
        await asyncio.sleep(TIP_RETRY_S)


async def peers_with_tip(
    endpoint: Messenger, peers: Iterable[str], *, fragment: int, tip: Tip, keep: bool = False
) -> list[str]:
    """Return those of the peers that have the tip in their history. The first `MAX_TIP_QUERIES` peers are asked, and
    one that does not answer does not count. `keep` asks them to keep this version, since it is about to be
    downloaded."""

    async def knows(peer_id: str) -> bool:
        header = {"fragment": fragment, "version": tip.version, "digest": tip.digest, "keep": keep}
        try:
            answer, _ = await endpoint.call(peer_id, "knows", header, deadline_s=ASK_S)
        except NetworkError:
            return False
        return answer.get("known") is True

    asked = list(peers)[:MAX_TIP_QUERIES]
    answers = await asyncio.gather(*(knows(peer_id) for peer_id in asked))
    return [peer_id for peer_id, known in zip(asked, answers, strict=True) if known]


def attested_tokens(statuses: Iterable[Status]) -> dict[int, int]:
    """Fragment -> the most committed tokens that two holders report, or its only holder. Fragments without a holder are
    left out."""
    highest: dict[int, list[int]] = {}
    for status in statuses:
        for fragment, tip in status.held().items():
            highest[fragment] = sorted([tip.tokens, *highest.get(fragment, [])])[-2:]
    return {fragment: tokens[0] for fragment, tokens in sorted(highest.items())}


class SwarmTokenCounter:
    """How many tokens the swarm has trained, of the fragment that has fewest. Remembers what was reported of fragments
    whose holders are all gone for now, since the run has not gone back to its start. Read from any thread."""

    def __init__(self, num_fragments: int) -> None:
        self._num_fragments = num_fragments
        self._tokens: dict[int, int] = {}

    def on_statuses(self, statuses: Iterable[Status]) -> None:
        """Take the fragments' token counts from the statuses. `statuses`: of all other living peers."""
        reported = attested_tokens(statuses)
        known = {fragment: tokens for fragment, tokens in reported.items() if fragment < self._num_fragments}
        self._tokens = {**self._tokens, **known}

    def on_released(self, fragment: int, tokens: int) -> None:
        """Remember the tokens of a fragment that this peer no longer holds."""
        self._tokens = {**self._tokens, fragment: tokens}

    def swarm_tokens(self, own: Mapping[int, int]) -> int:
        """Tokens of the fragment that has fewest, among those that any peer has reported. `own`: fragment -> tokens of
        the fragments that this peer holds, for which its own count is used."""
        return min({**self._tokens, **own}.values(), default=0)

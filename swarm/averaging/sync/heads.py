"""Which version of a fragment to believe: of those that two peers attest, the one with most tokens.

Thus a single peer cannot make others take a state that nobody else has seen, be it by mistake or on purpose. Two peers
that collude can, as long as runs are open to everybody. Where a fragment has one holder only, its word is enough. After
a restart of the whole swarm, only one of several peers may know the newest version; it is then believed after
`ATTEST_S`, and the user is told.

The number of tokens that the swarm has trained is believed by the same rule. Tokens are counted by fragment. The
learning rate and the end of a run follow the fragment with the fewest tokens, so a peer that holds only some fragments
must ask about the others, and a single liar could end everybody's run (I4).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass

from swarm.errors import NetworkError
from swarm.network.discovery.peer_directory import PeerDirectory
from swarm.network.transport.endpoint import Endpoint
from swarm.network.wire.records import Head, Status

ATTEST_S = 10.0
"""after this time a head is taken that only one of several holders knows"""
ASK_S = 5.0
"""deadline of one request"""
HEAD_RETRY_S = 0.3
MAX_HEAD_QUERIES = 8


@dataclass(frozen=True)
class AttestedHead:
    head: Head
    peers: list[str]
    """peers that know the head; the ones that named it come first"""
    num_holders: int
    """peers that could have attested it"""


def rank_heads(heads: Iterable[Head]) -> list[Head]:
    """Different heads of one fragment, best first: most tokens, then the lower digest, as everywhere."""
    return sorted(set(heads), key=lambda head: (-head.tokens, head.digest, head.version))


async def choose_head(
    endpoint: Endpoint, directory: PeerDirectory, ask_holders: Callable[[], Awaitable[Mapping[str, Head | None]]], *,
    fragment: int, keep: bool = False,
) -> AttestedHead | None:
    """The best head that two holders attest, or one where there is no other. After `ATTEST_S` it is the best head that
    anybody has; None: nobody has named one.

    `ask_holders` is called at each attempt. It returns the holders of the fragment, with the head that each proposes or
    with None. `keep`: see `peers_with_head`.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + ATTEST_S
    while True:
        holders = await ask_holders()
        is_late = loop.time() >= deadline
        for head in rank_heads(head for head in holders.values() if head is not None):
            naming = [peer_id for peer_id, other in holders.items() if other == head]
            others = [peer_id for peer_id in holders if peer_id not in naming]
            for attempt in range(2):
                if attempt:
                    await asyncio.sleep(HEAD_RETRY_S)  # the others may be about to apply this version
                knowing = await peers_with_head(endpoint, directory, others, fragment=fragment, head=head, keep=keep)
                found = AttestedHead(head, naming + knowing, len(holders))
                if len(found.peers) >= min(2, len(holders)):
                    return found
            if is_late:
                return found
        if is_late:
            return None
        await asyncio.sleep(HEAD_RETRY_S)


async def peers_with_head(
    endpoint: Endpoint, directory: PeerDirectory, peers: Iterable[str], *, fragment: int, head: Head, keep: bool = False
) -> list[str]:
    """Which of these peers have the head in their history. The first `MAX_HEAD_QUERIES` peers are asked, and one that
    does not answer does not count. `keep`: asks them to keep this version, since it is about to be downloaded."""
    async def knows(peer_id: str) -> bool:
        header = {"fragment": fragment, "version": head.version, "digest": head.digest, "keep": keep}
        try:
            answer, _ = await endpoint.call(
                peer_id, "knows", header, deadline_s=ASK_S, maddrs=directory.maddrs(peer_id)
            )
        except NetworkError:
            return False
        return answer.get("known") is True

    asked = list(peers)[:MAX_HEAD_QUERIES]
    answers = await asyncio.gather(*(knows(peer_id) for peer_id in asked))
    return [peer_id for peer_id, known in zip(asked, answers, strict=True) if known]


def attested_tokens(statuses: Iterable[Status]) -> dict[int, int]:
    """Fragment -> the most committed tokens that two holders report, or its only holder. Fragments without a holder are
    left out."""
    highest: dict[int, list[int]] = {}
    for status in statuses:
        for fragment, head in status.held().items():
            highest[fragment] = sorted([head.tokens, *highest.get(fragment, [])])[-2:]
    return {fragment: tokens[0] for fragment, tokens in sorted(highest.items())}


class SwarmTokenCounter:
    """How many tokens the swarm has trained, of the fragment that has fewest. Remembers what was reported of fragments
    whose holders are all gone for now, since the run has not gone back to its start. Read from any thread."""

    def __init__(self, num_fragments: int) -> None:
        self._num_fragments = num_fragments
        self._tokens: dict[int, int] = {}

    def on_statuses(self, statuses: Iterable[Status]) -> None:
        """`statuses`: of all other living peers."""
        reported = attested_tokens(statuses)
        known = {fragment: tokens for fragment, tokens in reported.items() if fragment < self._num_fragments}
        self._tokens = {**self._tokens, **known}

    def on_released(self, fragment: int, tokens: int) -> None:
        """This peer does not hold the fragment from now on."""
        self._tokens = {**self._tokens, fragment: tokens}

    def swarm_tokens(self, own: Mapping[int, int]) -> int:
        """Tokens of the fragment that has fewest, among those that anybody has reported. `own`: fragment -> tokens of
        the fragments that this peer holds, for which its own count is used."""
        return min({**self._tokens, **own}.values(), default=0)

"""Finds holders of a fragment in a swarm that is too large for every peer to know all others.

Holders leave their addresses in the DHT under a key of the fragment, on a tree of its own (record_tree.py). A peer that
needs some of them reads a few entries there.

    RUN_ID/holders/F/01...     subkey = peer id -> Contact

This begins only when the run's peers have more than one neighbourhood. Until then all know each other, and each record
would cost its 20 stores for nothing. Addresses seldom change, so entries last long, and a few are renewed at a time.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from itertools import count

from swarm.errors import BadMessage
from swarm.network.discovery.dht import Dht
from swarm.network.discovery.record_tree import RecordTree
from swarm.network.wire import frames, records
from swarm.network.wire.records import Contact

TTL_S = 500.0
RENEWALS = 4
"""Each call of `publish`, about one a minute, renews one in this many of a peer's fragments"""


class FragmentHolders:
    """The holders of one run's fragments, as one peer knows them."""

    def __init__(self, dht: Dht, run_id: str, *, me: str) -> None:
        self._dht, self._run_id, self._me = dht, run_id, me
        self._trees: dict[int, RecordTree] = {}
        self._published, self._looked = count(), count()

    async def publish(self, fragments: Sequence[int], *, maddrs: list[str], reach: str) -> None:
        """Leave this peer's addresses under some of the fragments that it holds, others each time."""
        turn = next(self._published) % RENEWALS
        payload = json.dumps(Contact(peer_id=self._me, maddrs=maddrs, reach=reach).model_dump(exclude_defaults=True))
        for fragment in list(fragments)[turn::RENEWALS]:
            await self._tree(fragment).read_neighbours()
            await self._tree(fragment).publish(payload, ttl_s=TTL_S)

    async def find(self, fragments: Sequence[int]) -> list[Contact]:
        """Some other holders of one of these fragments, of another fragment each time."""
        if not fragments:
            return []
        found = await self._tree(fragments[next(self._looked) % len(fragments)]).read_neighbours()
        contacts = []
        for peer_id, payload in found.items():
            try:
                contact = records.parse(Contact, frames.parse_json(payload.encode()))
            except BadMessage:
                continue
            if contact.peer_id == peer_id != self._me:
                contacts.append(contact)
        return contacts

    def _tree(self, fragment: int) -> RecordTree:
        if fragment not in self._trees:
            self._trees[fragment] = self._dht.record_tree(  # holders are a subset of the peers, so no deeper than they
                f"{self._run_id}/holders/{fragment}", depth_hint=lambda: self._dht.peer_records(self._run_id).depth
            )
        return self._trees[fragment]


def fragments_to_look_up(held: Collection[int], fragments: int) -> list[int]:
    """The fragments whose other holders a peer needs to know: its own, for their rounds, and those before and after, to
    send microbatches on."""
    around = {index + step for index in held for step in (-1, 0, 1)}
    return sorted(index for index in around if 0 <= index < fragments)

"""Asks a group's boards for a member's letter, for as long as the member follows."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from swarm.errors import NetworkError
from swarm.groups.board_client import by_peer, fetch_letter, outgoing_endpoint
from swarm.groups.letters import Card, Letter, open_letter, ticket_digest
from swarm.network.discovery.mdns import Mdns, peer_secret
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.greeting import Mismatches
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.keys import Keypair

POLL_S = 2.0
RECONNECT_S = 30.0
"""After this long without an answer, the daemon is replaced. libp2p would otherwise wait up to five minutes between
dials, and keep a connection that died while the machine slept"""


class LetterPoller:
    """Fetches the newest letter from a group's owner.

    `letter`: the newest one so far. `on_letter` gets each later one."""

    def __init__(
        self,
        keypair: Keypair,
        card: Card,
        boards: list[str],
        letter: Letter | None,
        on_letter: Callable[[Letter], None],
    ) -> None:
        self._keypair = keypair
        self._card = card
        self._on_letter = on_letter
        self._owner = card.verified_ticket().owner
        self._number = letter.number if letter is not None else 0
        self._boards = boards
        self._nearby = list[str]()
        self._sealed: dict[str, bytes] = {}
        self._answered_at = float("-inf")
        self.problem = ""
        """Why this member does not take part. Boards can read it, so it names no files"""

    @property
    def is_connected(self) -> bool:
        return time.monotonic() - self._answered_at < RECONNECT_S

    async def run_forever(self, folder: Path, mismatches: Mismatches, *, use_mdns: bool, relay: str = "") -> None:
        """Poll the boards for letters. `folder`: for the daemon's sockets. Raises NetworkError if the daemon cannot
        start."""
        mismatches.names = dict.fromkeys(by_peer(self._boards), "the rendezvous peer") | {self._owner: "the owner"}
        mdns = Mdns(self._on_nearby, sought={peer_secret(self._owner): self._owner})
        browsing = [asyncio.create_task(mdns.run_forever())] if use_mdns else []
        try:
            while True:
                async with outgoing_endpoint(folder, relay, mismatches) as endpoint:
                    await self._poll_until_silent(endpoint)
        finally:
            await cancel_and_wait(browsing)

    async def _poll_until_silent(self, endpoint: Endpoint) -> None:
        began = time.monotonic()
        asking = dict[str, asyncio.Task[None]]()
        try:
            while self.is_connected or time.monotonic() - began < RECONNECT_S:
                for peer_id, maddrs in by_peer([*self._nearby, *self._boards]).items():
                    if peer_id not in asking or asking[peer_id].done():
                        asking[peer_id] = asyncio.create_task(self._ask(endpoint, peer_id, maddrs))
                await asyncio.sleep(POLL_S)
        finally:
            await cancel_and_wait(list(asking.values()))

    async def _ask(self, endpoint: Endpoint, peer_id: str, maddrs: list[str]) -> None:
        with contextlib.suppress(NetworkError):
            sealed = await fetch_letter(endpoint, maddrs, self._card, self.problem)
            self._answered_at = time.monotonic()
            if sealed and sealed != self._sealed.get(peer_id):
                self._sealed[peer_id] = sealed
                self.receive(sealed)

    def receive(self, sealed: bytes) -> None:
        """Open a letter, and keep it if it is the newest. Raises BadMessage if the owner has not written this
        letter."""
        letter = open_letter(sealed, self._keypair, owner=self._owner)
        is_about_other_ticket = bool(letter.refusal) and letter.ticket_digest != ticket_digest(self._card.ticket)
        if letter.number > self._number and not is_about_other_ticket:
            self._number, self._boards = letter.number, letter.boards or self._boards
            self._on_letter(letter)

    def _on_nearby(self, peer_id: str, maddrs: list[str]) -> None:
        self._nearby = maddrs

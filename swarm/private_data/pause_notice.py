"""Tells the other members about a pause while the peer is not in the swarm.

A peer announces its pause as it leaves. But a pause can also begin before the peer has joined, change its end, or find
nobody online. The paused process must stay small, so a child process connects as an observer and delivers the notice.
"""

import asyncio
import contextlib
import math
import subprocess
import sys
import time
from pathlib import Path

from swarm.errors import NetworkError, SwarmError
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.host.own_process import own_process, take_arguments
lazy from swarm.network.wire.keys import Keypair, friendly_name
lazy from swarm.observer import Observer
lazy from swarm.private_data.listing import TextPeer
lazy from swarm.private_data.pause_book import PauseBook

REPEAT_S = 240.0
"""Well below the default text timeout of a peer that starts during the pause"""
DELIVERY_S = 45.0
CALL_S = 10.0


class PauseNotice:
    """Tells the other peers of this one's pause. Use it only while the peer is not training. It does nothing unless the
    run can wait for a member's text."""

    def __init__(self, home: Home, run_id: str | None) -> None:
        self._home = home
        self._run_id = run_id if run_id and _has_several_texts(home.run_store(run_id, make=False)) else ""
        self._until = 0.0
        self._due_at = math.inf
        self._child: subprocess.Popen[bytes] | None = None

    def update(self, until: float) -> None:
        """Deliver the notice, or repeat it if that is due. Call it often during a pause. `until` is its end in seconds
        since 1970, or infinite."""
        if not self._run_id:
            return
        if until != self._until:
            self.close()
            self._due_at = time.monotonic() + (0 if self._record(until) else REPEAT_S)
        is_delivered = self._child is not None and self._child.poll() == 0
        if not is_delivered and time.monotonic() >= self._due_at:
            self.close()
            self._due_at = time.monotonic() + REPEAT_S
            delivery = own_process("-m", __name__, arguments=[str(self._home.path), self._run_id])
            self._child = subprocess.Popen(**delivery, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def withdraw(self) -> None:
        """Tell the others that the pause is over. Call it if the peer ends instead of resuming. The others would wait
        forever for a pause without an end."""
        if self._until == math.inf:
            self.update(0.0)
            if self._child is not None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._child.wait(DELIVERY_S)

    def close(self) -> None:
        if self._child is not None:
            self._child.kill()
            self._child.wait()
            self._child = None

    def _record(self, until: float) -> bool:
        """Store the pause, and return whether it differs from the announced one."""
        self._until = until
        peer_id = Keypair(self._home.key_bytes()).peer_id
        book = PauseBook(self._home.run_store(self._run_id))
        before = book.pauses
        book.announce(TextPeer(peer_id, self._home.remembered_name(None) or friendly_name(peer_id)), until)
        return book.pauses != before


def _has_several_texts(store: RunStore) -> bool:
    with contextlib.suppress(SwarmError, TypeError):  # the peer reports a damaged file when it joins
        texts = (store.amendment.read_dict() or {}).get("texts", [])
        return len(texts) > 1 and store.result_signature() is None
    return False


def deliver(home: Home, run_id: str) -> bool:
    """Send the stored pauses to all live peers. Returns whether the owner and at least one other peer know them.
    Raises SwarmError if no peer answers."""
    me = Keypair(home.key_bytes()).peer_id
    header = RunStore.of(home.path, run_id).pauses.read_dict() or {}
    addresses = [maddr for maddr in [*home.join_maddrs, *home.address_book] if not maddr.endswith(me)]
    told = {me}
    with Observer(addresses, run_id=run_id, home=home.path, join_timeout_s=CALL_S) as observer:
        network = observer.network

        async def tell(peer_id: str) -> None:
            with contextlib.suppress(NetworkError):
                await network.endpoint.call(peer_id, "pauses", header, deadline_s=CALL_S)
                told.add(peer_id)

        async def tell_all() -> None:
            await asyncio.gather(*map(tell, network.directory.alive()))

        observer.ask_everybody()
        network.run(tell_all())
        return len(told) > 1 and network.membership.owner in told


if __name__ == "__main__":
    folder, paused_run_id = take_arguments("swarm pause notice")
    sys.exit(0 if deliver(Home.open(Path(folder), exclusive=False), paused_run_id) else 1)

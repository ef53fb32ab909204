"""Lets one peer validate for all that have the same held-out text.

The peers that the run trusts are in a fixed order: the owner, then by peer id. Each takes its results from the first
one before it that validates on the same text, and measures by itself only if there is none.
"""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Sequence
from typing import Annotated, Any

from pydantic import Field

from swarm.checkpoint.amendment_file import is_text_withheld
from swarm.config import MAX_FRAGMENTS, RunConfig
from swarm.errors import NetworkError
from swarm.events import Validation
from swarm.home.run_store import RunStore
from swarm.host import operations
from swarm.network.network import Network
from swarm.network.progress_exchange import RemoteStallTimer
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Strict
from swarm.peer.data.own_text import has_private_scores

CALLS, CALL_S, MAX_RESULT_BYTES = CallRate(10.0, burst=20), 10.0, 256 * 1024
POLL_S, MAX_ASKED = 0.25, 3
PATIENCE_S = 180.0
"""How long a peer waits for one whose measurement does not advance, or has not begun"""


class SharedResult(Strict):
    result: Validation
    digests: Annotated[list[str], Field(max_length=MAX_FRAGMENTS)]
    """The digests of the states that were measured"""
    first: Validation | None = None
    """The first result, usually of the original model. It is only sent to a peer that has no first result"""


class SharedValidation:
    """Answers other peers from its creation on. `fetch` must not be called on the network's thread."""

    def __init__(self, run: RunConfig, network: Network, store: RunStore) -> None:
        self._run = run
        self._network = network
        self._store = store
        self.held_out: str | None = None
        """Digest of this peer's validation set, once it is read"""
        self.first: Validation | None = None
        """Later results are compared with this one, and have its rows"""
        self.newest: SharedResult | None = None
        self.newest_loss: SharedResult | None = None
        """A result after `newest` that skipped the answers"""
        self.is_validating = True
        """Whether further results will come"""
        network.endpoint.register_handler("validation", self._on_request, rate=CALLS)

    def fetch(
        self, *, tokens: int, digests: Sequence[str] | None = None, between: Callable[[], None]
    ) -> SharedResult | None:
        """Another peer's newest result, as soon as it is of weights with at least these `tokens`, and with these
        `digests` if they are given. None if this peer has to measure. `between` may raise to end the wait."""
        for peer_id in self._peers_before():
            timer = RemoteStallTimer(self._network.endpoint, peer_id, operations.SCORING, PATIENCE_S)
            waiting = operations.track(topic=operations.SCORING)
            with waiting, contextlib.suppress(NetworkError, ValueError):  # it has left
                while not self._network.run(timer.has_stalled()):
                    operations.advance()
                    between()
                    found, is_validating = self.ask(peer_id)
                    if found is not None and found.result.swarm_tokens >= tokens:
                        if digests is None or found.digests == digests:
                            return found
                        break
                    if not is_validating:
                        break
                    time.sleep(POLL_S)
        return None

    def _peers_before(self) -> list[str]:
        run = self._run
        owner = self._run.access.owner if self._run.access is not None else None
        others = [
            (peer_id != owner, peer_id)
            for peer_id, status in self._network.directory.alive().items()
            if run.trusts(peer_id) and len(status.held()) == run.fragments and not status.is_dormant
        ]
        me = self._network.peer_id
        return [rank[1] for rank in sorted(others) if rank < (me != owner, me) or not run.trusts(me)][:MAX_ASKED]

    def ask(self, peer_id: str) -> tuple[SharedResult | None, bool]:
        """A peer's newest result on the same rows, and whether more will come. Raises NetworkError, ValueError."""
        network = self._network
        digest = self.first.held_out if self.first else self.held_out
        request = {"held_out": digest, "first": self.first is None}
        header, body = network.run(
            network.endpoint.call(peer_id, "validation", request, deadline_s=CALL_S, max_answer=MAX_RESULT_BYTES)
        )
        found = SharedResult.model_validate_json(body) if body else None
        return found if found and found.result.held_out.startswith(digest or "") else None, bool(header.get("pending"))

    async def _on_request(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        # in this order, so that no last result is missed
        is_validating = self.is_validating
        newest = self.newest_loss or self.newest
        first = self.first if header.get("first") else None
        digest = self.first.held_out if self.first and not first else self.held_out
        if digest is not None and header.get("held_out") != digest:
            return {"pending": False}, b""
        if newest is None:
            return {"pending": is_validating}, b""
        shown = SharedResult(
            result=self._shown(newest.result), digests=newest.digests, first=first and self._shown(first)
        )
        return {"pending": is_validating}, shown.model_dump_json().encode()

    def _shown(self, result: Validation) -> Validation:
        if has_private_scores(self._run, self._store):  # the digest does not prove that the asker has the rows
            return result.totals()
        may_quote = self._run.has_common_text and not is_text_withheld(self._store)
        return result if may_quote else dataclasses.replace(result, samples=[])

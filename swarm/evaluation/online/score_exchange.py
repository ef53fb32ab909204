"""Members with a text of their own send their validation totals to the owner of a private run."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from typing import Any

from swarm.errors import HomeError, NetworkError
from swarm.events import Activity, Event, MemberScore, Validation
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.frames import parse_json
from swarm.network.wire.records import parse
from swarm.participant.participant import Participant
from swarm.participant.text.own_text import has_own_text, own_validation_files
from swarm.train.storage.member_scores import MemberScores, read_member_scores, write_member_scores
from swarm.train.storage.validation_record import extend_curve, read_validations
from swarm.ui.status import member_line

CALLS, CALL_S, MAX_SCORES_BYTES = CallRate(10.0, burst=20), 10.0, 64 * 1024
POLL_S, RETRY_S = 0.25, 2.0
FINAL_SCORES_S = 60.0
"""How long the owner waits for members that are measuring the final weights"""


class ScoreExchange:
    """Works from its creation until the peer's network stops. Does nothing in an open run, where anyone could lie."""

    def __init__(self, peer: Participant) -> None:
        self._peer, self._folder = peer, peer.entry.folder
        self._members, self._writing = read_member_scores(self._folder), asyncio.Lock()
        self._curve: tuple[Validation, ...] = ()
        self._all_heard_at = 0.0
        """When the members that were waiting for this owner's return have sent their first scores"""
        if peer.run.access is None or not peer.run.is_private:
            return
        if peer.run.access.owner == peer.network.peer_id:
            self._all_heard_at = time.monotonic() + 2 * RETRY_S
            for peer_id, scores in self._members.items():
                self._show(peer_id, scores)
            peer.network.endpoint.register_handler("scores", self._on_scores, rate=CALLS, max_body=MAX_SCORES_BYTES)
        if has_own_text(peer.run, peer.entry.files) and not (peer.plan and peer.plan.fragment_span[0] > 0):
            if own_validation_files(peer.run, peer.entry.files) is not None:
                self._curve = record.curve if (record := read_validations(self._folder)) else ()
                peer.bus.listen(self._on_event)
            self._sending = peer.network.submit(self._send_forever(peer.run.access.owner or ""))

    def wait_for_final_scores(self) -> None:
        """Call it on the main thread, before the result is chosen."""
        deadline, record = time.monotonic() + FINAL_SCORES_S, read_validations(self._folder)
        if record is not None and record.prefers_best:
            time.sleep(max(0.0, self._all_heard_at - time.monotonic()))
        if self._peer.is_complete() and self._lacks_final_scores():
            self._peer.bus.emit(Activity("waiting", "for the scores of your friends; Ctrl+C goes on without them"))
            while self._lacks_final_scores() and time.monotonic() < deadline:
                time.sleep(POLL_S)

    def _lacks_final_scores(self) -> bool:
        peer, members = self._peer, self._members
        return any(
            totals.swarm_tokens < peer.swarm_tokens()
            for peer_id, status in peer.network.directory.alive().items()
            if peer_id in members and len(status.held()) == peer.run.fragments and not status.is_dormant
            for totals in members[peer_id].curve[-1:]
        )

    def _on_event(self, event: Event) -> None:
        if isinstance(event, Validation) and math.isfinite(event.loss):
            self._curve = extend_curve(self._curve, event)

    async def _send_forever(self, owner: str) -> None:
        network, stored, sent = self._peer.network, None, None
        while True:
            if (curve := self._curve) is not stored:
                await self._store(network.peer_id, MemberScores.of(self._peer.name, stored := curve))
            if curve is not sent and owner in network.directory.alive():
                try:
                    body = self._members[network.peer_id].model_dump_json().encode()
                    await network.endpoint.call(owner, "scores", {}, body, deadline_s=CALL_S)
                    sent = curve
                except NetworkError:  # the owner is still starting, or has an earlier release
                    await asyncio.sleep(RETRY_S)
            await asyncio.sleep(POLL_S)

    async def _on_scores(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        scores = parse(MemberScores, parse_json(body))
        await self._store(link.peer_id, scores)
        self._show(link.peer_id, scores)
        return {}, b""

    async def _store(self, peer_id: str, scores: MemberScores) -> None:
        async with self._writing:
            members = {**self._members, peer_id: scores}
            with contextlib.suppress(HomeError):  # a full disk is reported with the weights
                await asyncio.to_thread(write_member_scores, self._folder, members)
            self._members = members

    def _show(self, peer_id: str, scores: MemberScores) -> None:
        if scores.curve and peer_id != self._peer.network.peer_id:
            text = member_line(scores.name, scores.results[-1])
            self._peer.bus.emit(MemberScore(peer_id, scores.name, scores.curve[-1].model_dump(), text))

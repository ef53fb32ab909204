"""Members with a text of their own send their validation totals to the owner of a private run."""

import asyncio
import math
import time
from typing import Any

from swarm.checkpoint.scores.member_scores import MemberScores, read_member_scores, write_member_scores
from swarm.checkpoint.scores.validation_record import extend_curve, read_validations
from swarm.errors import NetworkError
from swarm.events import Activity, Bus, Check, Event, MemberScore, Validation
from swarm.host import operations
from swarm.network.network import Network
from swarm.network.progress_exchange import RemoteStallTimer
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.frames import parse_json
from swarm.network.wire.records import parse
from swarm.peer.data.own_text import has_own_text, own_validation_files
from swarm.peer.join.arrive import SwarmEntry
from swarm.ui.status import member_line
from swarm.units import printable

CALLS = CallRate(10.0, burst=20)
CALL_S = 10.0
MAX_SCORES_BYTES = 64 * 1024
POLL_S = 0.25
RETRY_S = 2.0
FINAL_SCORES_S = 60.0
"""How long the owner waits for the final scores of a member at which nothing advances"""


class ScoreExchange:
    """Sends members' validation totals to the owner. Works from `start` until the network stops. Does nothing in an
    open run, where anyone could lie."""

    def __init__(self, entry: SwarmEntry, network: Network, bus: Bus) -> None:
        self._run = entry.run
        self._store = entry.store
        self._files = entry.files
        self._network = network
        self._bus = bus
        self._members: dict[str, MemberScores] = {}
        self._writing = asyncio.Lock()
        self._curve: tuple[Validation, ...] = ()
        self._all_heard_at = 0.0
        """When the members that were waiting for this owner's return have sent their first scores"""

    def start(self, name: str, *, reads_text: bool) -> None:
        """Begin to send or to receive scores. `name` is this peer's. `reads_text` is False for the later stages of a
        pipeline."""
        access = self._run.access
        if access is None or access.owner is None or not self._run.is_private:
            return
        self._members = read_member_scores(self._store)
        if access.owner == self._network.peer_id:
            self._start_receiving()
        if reads_text and has_own_text(self._run, self._files):
            self._start_sending(name, access.owner)

    def wait_for_final_scores(self, final_tokens: int | None) -> None:
        """Wait until the members have reported their last scores. Call it on the main thread, before the result is
        chosen. `final_tokens` is None if the run is incomplete."""
        record = read_validations(self._store)
        if record is not None and record.prefers_best:
            time.sleep(max(0.0, self._all_heard_at - time.monotonic()))
        if final_tokens is None or not (awaited := self._awaited(final_tokens)):
            return
        self._bus.emit(Activity("waiting", "for the scores of your friends; Ctrl+C goes on without them"))
        timers = {one: RemoteStallTimer(self._network.endpoint, one, limit_s=FINAL_SCORES_S) for one in awaited}
        with operations.track("collecting the final scores", len(awaited), "friends") as operation:
            while awaited := [one for one in self._awaited(final_tokens) if one in timers]:
                operation.done = operation.total - len(awaited)
                for peer_id in awaited:
                    if self._network.run(timers[peer_id].has_stalled()):
                        del timers[peer_id]
                        name = printable(self._members[peer_id].name)
                        self._bus.emit(Check("held out", f"the last validation of {name} does not advance", 0.0))
                time.sleep(POLL_S)

    def _start_receiving(self) -> None:
        self._all_heard_at = time.monotonic() + 2 * RETRY_S
        for peer_id, scores in self._members.items():
            self._show(peer_id, scores)
        self._network.endpoint.register_handler("scores", self._on_scores, rate=CALLS, max_body=MAX_SCORES_BYTES)

    def _start_sending(self, name: str, owner: str) -> None:
        """A member without held-out rows sends an empty curve, which tells the owner that a text is not measured."""
        if own_validation_files(self._run, self._files) is not None:
            record = read_validations(self._store)
            self._curve = record.curve if record else ()
            self._bus.listen(self._on_event)
        self._sending = self._network.submit(self._send_forever(name, owner))

    def _awaited(self, tokens: int) -> list[str]:
        """The live members that validate the whole model, and have not yet reported on the one with these tokens."""
        awaited = []
        for peer_id, status in self._network.directory.alive().items():
            scores = self._members.get(peer_id)
            can_measure = len(status.held()) == self._run.fragments and not status.is_dormant
            if can_measure and scores and scores.curve and scores.curve[-1].swarm_tokens < tokens:
                awaited.append(peer_id)
        return awaited

    def _on_event(self, event: Event) -> None:
        if not isinstance(event, Validation) or not math.isfinite(event.loss):
            return
        lacks_answers = self._curve and self._curve[0].questions and not event.questions
        if not lacks_answers:  # such a result is no candidate for the best checkpoint
            self._curve = extend_curve(self._curve, event)

    async def _send_forever(self, name: str, owner: str) -> None:
        network = self._network
        stored = None
        sent = None
        while True:
            curve = self._curve  # another thread replaces it
            if curve is not stored:
                await self._save(network.peer_id, await asyncio.to_thread(MemberScores.of, name, curve))
                stored = curve
            if curve is not sent and owner in network.directory.alive():
                try:
                    body = self._members[network.peer_id].model_dump_json().encode()
                    await network.endpoint.call(owner, "scores", {}, body, deadline_s=CALL_S)
                    sent = curve
                except NetworkError:  # the owner is still starting
                    await asyncio.sleep(RETRY_S)
            await asyncio.sleep(POLL_S)

    async def _on_scores(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        scores = parse(MemberScores, parse_json(body))
        await self._save(link.peer_id, scores)
        self._show(link.peer_id, scores)
        return {}, b""

    async def _save(self, peer_id: str, scores: MemberScores) -> None:
        async with self._writing:
            members = {**self._members, peer_id: scores}
            await asyncio.to_thread(write_member_scores, self._store, members)
            self._members = members

    def _show(self, peer_id: str, scores: MemberScores) -> None:
        if scores.curve and peer_id != self._network.peer_id:
            newest = scores.curve[-1]
            text = member_line(scores.name, newest.result)
            self._bus.emit(MemberScore(peer_id, scores.name, newest.model_dump(exclude={"paired"}), text))

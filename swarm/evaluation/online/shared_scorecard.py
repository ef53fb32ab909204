"""Gives each peer of a complete run a scorecard, which is the same for all peers with the same held-out rows.

The owner measures the result, and the others ask for its scorecard. They measure it themselves if the owner is away or
has other rows. One that cannot, for want of memory or text, takes the scorecard of any peer that the run trusts.
"""

import contextlib
import logging
import time
from collections.abc import Sequence
from typing import Any

from swarm.checkpoint.amendment_file import is_text_withheld
from swarm.checkpoint.scores.scorecard import (
    MAX_CONTRIBUTORS,
    MAX_SCORECARD_BYTES,
    ContributorShare,
    Scorecard,
    read_scorecard,
    write_scorecard,
)
from swarm.errors import NetworkError, SwarmError, one_line
from swarm.evaluation.few_shot import WORSE_AT_UNSEEN_TASKS
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.measured_peer import ScoringPeer
from swarm.evaluation.online.time_budget import QUIET_S
from swarm.events import Activity, Check
from swarm.host import operations
from swarm.network.progress_exchange import RemoteStallTimer
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Tip
from swarm.peer.data.own_text import has_private_scores, own_validation_files
from swarm.peer.result.stored_weights import StoredWeights
from swarm.ui.contributors import contributor_rows
from swarm.ui.scorecard_text import OTHER_ROWS
from swarm.units import format_time_left

SCORECARD_CALLS, CALL_S = CallRate(10.0, burst=20), 10.0
POLL_S, MAX_ASKED = 0.25, 3
LINGER_S = 4.0
"""How long a peer that has measured stays for those that have not fetched its scorecard"""
WORSE = "training has made the model worse. Try a lower learning rate, or more text"

log = logging.getLogger(__name__)


class SharedScorecard:
    """Answers other peers from its creation on. At the end, call `begin` and `finish` on the main thread."""

    def __init__(self, peer: ScoringPeer) -> None:
        self._peer = peer
        self.card = read_scorecard(peer.entry.store)
        self.evaluator = Evaluator(peer)
        self._owner = peer.run.access.owner if peer.run.access is not None else None
        self._will_measure = not peer.config.no_validation and (peer.config.role == "trainer" or peer.collects)
        self._is_fallback = peer.collects and peer.run.has_common_text and peer.run.is_private
        """An owner that trains nothing measures only if no friend does"""
        self._tips: Sequence[Tip | None] = ()
        self._own_rows: str | None = None
        """The value that `Scorecard` describes, or None until the rows are read"""
        self._served: set[str] = set()
        peer.network.endpoint.register_handler("scorecard", self._on_request, rate=SCORECARD_CALLS)

    def begin(self, tips: Sequence[Tip | None]) -> bool:
        """Store a scorecard of the weights with these tips that names only the contributors, unless there is one.
        Returns whether `finish` has yet to be tried for them."""
        digests = [tip.digest if tip else "" for tip in tips]
        if self.card is not None and self.card.digests == digests and (self.card.scores or tips == self._tips):
            self._will_measure = False
            return False
        self._tips, self._will_measure = tips, not self._peer.config.no_validation
        tokens = min((tip.tokens for tip in tips if tip), default=0)
        self._keep(Scorecard(tokens=tokens, digests=digests, contributors=self._contributors()))
        return True

    def finish(self) -> None:
        """Add the scores, which can take minutes."""
        assert self.card is not None
        peer = self._peer
        digests = self.card.digests
        is_part = peer.plan is not None and peer.plan.fragment_span != (0, peer.run.fragments)
        # a friend with a part of the model would first have to download the rest of its frozen base
        self._will_measure &= self._owner in (None, peer.network.peer_id) or not is_part
        if not peer.config.no_validation:
            peer.bus.emit(Activity("waiting", "for the scores of the finished model; Ctrl+C cuts them short"))
        try:
            self._own_rows = self._digest_of_own_rows()
            if self._fetch(self._partners()[:MAX_ASKED] if self._is_fallback else [self._owner or ""], digests):
                return
            with operations.track("measuring the finished model"):
                has_measured = self._will_measure and self._measure()
        finally:
            self._will_measure = False
            self.evaluator.close()
            if (spent_s := self.evaluator.budget.spent_s) > QUIET_S:
                text = f"validation and the scorecard took {format_time_left(spent_s)}"
                peer.bus.emit(Check("scoring", text, round(spent_s, 1)))
        if has_measured:
            self._linger()
        else:
            trusted = [one for one in self._partners() if peer.run.trusts(one)]
            self._fetch(sorted(trusted, key=lambda one: one != self._owner)[:MAX_ASKED], digests)

    def _digest_of_own_rows(self) -> str:
        if own_validation_files(self._peer.run, self._peer.entry.files) is not None:
            with contextlib.suppress(SwarmError, OSError):  # measuring reports it
                return self.evaluator.held_out.digest
        return ""

    def _measure(self) -> bool:
        peer = self._peer
        try:
            states = StoredWeights(peer.run, peer.entry.store).find(self._tips).states
            if len(states) < peer.run.fragments:
                raise SwarmError("this peer has only a part of it")
            measured = self.evaluator.measurement(states)
            try:
                self.evaluator.measure_result(states)
            finally:  # also after Ctrl+C
                if measured.log_probs or measured.answers:
                    self._keep_scores(self.evaluator.scorecard(states))
        except Exception as error:  # the model matters more than its scores
            log.info("the result was not measured", exc_info=True)
            reason = error.summary if isinstance(error, SwarmError) else one_line(error)
            peer.bus.emit(Check("held out", f"the finished model is not measured here: {reason}", 0.0))
            return False
        return True

    def _keep_scores(self, found: Scorecard) -> None:
        known = {key: getattr(self.card, key) for key in ("tokens", "digests", "contributors")}
        known["own_rows"] = self._own_rows
        warnings = found.warnings
        if found.verdict == "worse" and WORSE_AT_UNSEEN_TASKS not in warnings:
            warnings = [*warnings, WORSE]
        self._keep(found.model_copy(update={**known, "warnings": warnings, "measured_by": self._peer.name}))

    def _contributors(self) -> list[ContributorShare]:
        rows = contributor_rows(*self._peer.contributors(), most=MAX_CONTRIBUTORS - 1)
        return [ContributorShare(**row) for row in rows]

    def _keep(self, card: Scorecard) -> None:
        self.card = card
        write_scorecard(self._peer.entry.store, card)

    def _partners(self) -> list[str]:
        return [
            peer_id
            for peer_id, status in self._peer.network.directory.alive().items()
            if status.role == "trainer" and not status.is_dormant
        ]

    def _fetch(self, peer_ids: Sequence[str], digests: list[str]) -> bool:
        """Ask each of these peers for the scorecard of these weights, for as long as it is working on it."""
        network = self._peer.network
        for peer_id in peer_ids:
            timer = RemoteStallTimer(network.endpoint, peer_id)
            with (
                operations.track("waiting for another peer's scorecard"),
                contextlib.suppress(NetworkError, ValueError),
            ):
                while peer_id in self._partners():
                    header, body = network.run(
                        network.endpoint.call(peer_id, "scorecard", deadline_s=CALL_S, max_answer=MAX_SCORECARD_BYTES)
                    )
                    card = Scorecard.model_validate_json(body) if body else None
                    has_other_rows = (card.own_rows if card else header.get("own_rows")) not in (None, self._own_rows)
                    if has_other_rows and self._will_measure:
                        break
                    if card is not None and card.digests == digests:
                        warnings = [one for one in card.warnings if one != OTHER_ROWS] + [OTHER_ROWS] * has_other_rows
                        self._keep(card.model_copy(update={"warnings": warnings}))
                        return True
                    is_coming = header.get("pending") or (header.get("fallback") and not self._will_measure)
                    if not is_coming or self._peer.config.no_validation:
                        break
                    if network.run(timer.has_stalled()):
                        self._peer.bus.emit(Check("held out", "the other peer's scorecard does not advance", 0.0))
                        break
                    time.sleep(POLL_S)
        return False

    def _linger(self) -> None:
        deadline = time.monotonic() + LINGER_S
        while set(self._partners()) - self._served and time.monotonic() < deadline:
            time.sleep(POLL_S)
        time.sleep(POLL_S * bool(self._served))  # the last answer is still being sent

    async def _on_request(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        is_pending = self._will_measure and self._peer.is_complete()
        card = self.card
        if card is None or not card.scores:
            return {"fallback" if self._is_fallback else "pending": is_pending, "own_rows": self._own_rows}, b""
        if len(self._served) < 10_000:
            self._served.add(link.peer_id)
        store = self._peer.entry.store
        is_private = has_private_scores(self._peer.run, store) or is_text_withheld(store)
        shown = card.model_copy(update={"samples": []}) if is_private else card  # samples quote this peer's text
        return {"pending": is_pending}, shown.model_dump_json().encode()

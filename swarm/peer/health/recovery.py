"""What peers do when the loss explodes or is not finite (loss_watch.py).

1. A peer discards its drift, and continues from the global weights at a lower rate. This suffices after an accident of
   its own, and costs the others nothing. A later stage discards its drift too, since the accident may be its own.
2. If its loss stays high, it has *diverged*: it pauses, and tries again at growing intervals.
3. If most peers see a high loss too, the run has *collapsed*. All pause until the owner's peer rolls it back.

The owner has one vote like any other peer. In an open run only contributors vote, and votes never stop a peer whose
own loss is normal.
"""

import asyncio
import contextlib
import hashlib
import math
import statistics
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from swarm.averaging.averager import Averager
from swarm.averaging.gate import Reason
from swarm.checkpoint.amendment_file import kept_states, next_amendment
from swarm.config import MAX_FRAGMENTS
from swarm.errors import NetworkError, SwarmError
from swarm.events import Warning
from swarm.home.run_store import RunStore
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire import records
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Health, LossRecord, LossVerdict, Status, Strict, Tip, TokenCount
from swarm.peer.health.loss_watch import LossWatch, is_collapsed, rows_to_average
from swarm.train.memory.microbatches import microbatch_sequences
from swarm.train.schedule import TrainingSchedule

RECOVERY_RATE_FACTOR = 0.25
TRIAL_STEPS = 20
"""Steps with a high loss that a peer takes from the global weights before it pauses"""
STAGE_MICROBATCHES = 5
"""A later stage discards its drift after this many high losses in a row. Any origin's normal loss restarts the count"""
RECOVERED_STEPS = 500
"""After this many steps with a normal loss, a peer returns to the full learning rate"""
FIRST_PAUSE_S = 300.0
LONGEST_PAUSE_S = 3600.0
MAX_ROLLBACKS = 2
"""The most rollbacks to the same weights"""
CHOOSE_AGAIN_S = 10.0
SAVE_S = 60.0

DIVERGED_TOPIC = "diverged"
CAUSE = "the loss has exploded or is not finite"
TRYING = f"training has diverged: {CAUSE}. Continuing from the swarm's weights with a lower learning rate"
STAGE_TRYING = f"training has diverged in the pipeline: {CAUSE}. This stage continues from the swarm's weights"
ALONE = (
    f"training has diverged here, but not at most other peers: {CAUSE}. This peer pauses, and tries again later. "
    "Check its hardware and its text"
)
COLLAPSED = f"the run has collapsed: {CAUSE} at most peers. Training pauses until the owner's peer has rolled it back"
NO_CHECKPOINT = (
    f"the run has collapsed: {CAUSE} at most peers. Training pauses until invited peers with earlier checkpoints of "
    "all layers are online, or you choose one with swarm run rollback"
)
ADVICE = (
    "the run's owner can return to an earlier checkpoint with swarm run rollback, and lower the rate with swarm run "
    "set --learning-rate; then start again"
)
OFFER_CALLS = CallRate(0.5, burst=4)
OFFER_S = 30.0


class _RollbackRequest(Strict):
    tokens: TokenCount


class _RollbackOffer(Strict):
    tips: Annotated[list[Tip | None], Field(max_length=MAX_FRAGMENTS)]

    @property
    def tokens(self) -> int:
        return min((tip.tokens for tip in self.tips if tip is not None), default=0)


class RollbackChoice:
    """Finds the weights to which a run returns, in the checkpoints of the owner and of invited peers.

    The owner's own checkpoints do not suffice: they lack the other stages, and all that was trained while it was
    away."""

    def __init__(self, averager: Averager, store: RunStore) -> None:
        self._averager = averager
        self._context = averager.context
        self._store = store

    def serve(self) -> None:
        """Tell the owner which checkpoints this peer has, whenever it asks."""
        self._context.endpoint.register_handler("good_checkpoint", self._on_request, rate=OFFER_CALLS)

    async def choose(self, tokens: int) -> list[Tip] | None:
        """The newest kept state of each fragment that has at most `tokens`; None if there is none for a fragment."""
        run = self._context.run
        holders = [peer_id for peer_id, status in self._context.directory.alive().items() if status.health]
        asked = [self._ask(peer_id, tokens) for peer_id in holders if run.trusts(peer_id)]
        offers = await asyncio.gather(self._own_offer(tokens), *asked)
        chosen: dict[int, Tip] = {}
        for offer in sorted(offers, key=lambda offer: -offer.tokens):
            for index, tip in enumerate(offer.tips[: run.fragments]):
                if tip is not None:
                    chosen.setdefault(index, tip)
        return [chosen[index] for index in range(run.fragments)] if len(chosen) == run.fragments else None

    async def _ask(self, peer_id: str, tokens: int) -> _RollbackOffer:
        with contextlib.suppress(NetworkError):
            answer = await self._context.ask(peer_id, "good_checkpoint", {"tokens": tokens}, deadline_s=OFFER_S)
            return records.parse(_RollbackOffer, answer)
        return _RollbackOffer(tips=[])

    async def _on_request(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        offer = await self._own_offer(records.parse(_RollbackRequest, header).tokens)
        return offer.model_dump(), b""

    async def _own_offer(self, tokens: int) -> _RollbackOffer:
        """A peer offers only what it can serve: fragments whose rounds it follows."""
        held = [] if self._averager.standby.is_dormant() else self._averager.held()
        newest = self._context.amendments.newest
        restored = newest.rollback_digests if newest is not None else []
        number = self._averager.changes().rollback_number
        kept = await asyncio.to_thread(kept_states, self._store)
        # Tokens continue after a rollback, so they do not tell which states it has discarded.
        suspect = {
            one.path
            for one in kept
            if one.tip.digest not in restored and (one.tip.tokens > tokens or one.rollback_number != number)
        }
        good = [one for one in kept if one.path not in suspect and one.fragment in held]
        tips = {one.fragment: one.tip for one in sorted(good, key=lambda one: one.tip.tokens)}
        return _RollbackOffer(tips=[tips.get(index) for index in range(self._context.run.fragments)])


class LossRecovery:
    """Watches the loss, and recovers from a divergence or a collapse. Any thread may call `on_loss` and read the
    attributes. `poll` runs on the network's event loop.

    `folder` is that of the run. `own_text` identifies this peer's text, and is empty for the common one."""

    def __init__(self, averager: Averager, schedule: TrainingSchedule, folder: Path, own_text: str = "") -> None:
        self.error: SwarmError | None = None
        """Why this peer must stop"""
        self.health: Health | None = None
        """What this peer's status reports of the loss"""
        self._averager = averager
        self._context = averager.context
        self._schedule = schedule
        self._own_text = own_text
        store = RunStore(folder)
        self._choice = RollbackChoice(averager, store)
        self._choice.serve()
        self._file = store.best_loss
        self._saved = self._file.read(LossRecord.model_validate_json) or LossRecord()
        self._save_at = -math.inf
        self._watch = LossWatch(self._saved)
        self._unseen: deque[tuple[float, int]] = deque()
        self._group: list[tuple[float, int]] = []
        """Steps that wait for further ones, with which they are averaged"""
        self._high_steps = 0
        self._high_microbatches = 0
        self._normal_steps = 0
        self._pause_s = FIRST_PAUSE_S
        self._retry_at = math.inf
        self._rolling_back: asyncio.Task[None] | None = None
        self._num_rollbacks = 0
        self._lacks_checkpoint = False
        self._shown = ""

    def on_loss(self, loss: float) -> None:
        """Record the loss of an inner step; infinite if the step was skipped."""
        tokens = self._averager.swarm_tokens()
        if not math.isfinite(loss):
            self._unseen.append((loss, tokens))
            return
        group = self._group  # `poll` may replace it
        group.append((loss, tokens))
        if len(group) * self._context.run.train.batch_sequences >= self._rows_to_average():
            self._group = []
            mean = statistics.fmean(loss for loss, _ in group)
            self._unseen.extend((mean, tokens) for _, tokens in group)

    def _rows_to_average(self) -> int:
        run = self._context.run
        return rows_to_average(run.all_phases()[run.phase_at(self._schedule.phase_tokens())])

    def _forget_unseen(self) -> None:
        self._unseen.clear()
        self._group = []

    def _stage_microbatches(self) -> int:
        return max(STAGE_MICROBATCHES, self._rows_to_average() // microbatch_sequences(self._context.run))

    def on_pipeline_loss(self, loss: float) -> None:
        """Record the loss of a microbatch that passed this stage, on the network's event loop. It does not wait for
        `poll`, because the stage must have recovered before the origin concludes that the run has collapsed."""
        if 0 in self._averager.held() or not is_collapsed(loss, self._watch.record.best):
            self._high_microbatches = 0
            return
        self._high_microbatches += 1
        if self._high_microbatches == self._stage_microbatches():
            self._discard_drift()
            self._show(STAGE_TRYING)

    def poll(self, now: float) -> None:
        others = self._believed_statuses()
        if self._is_rollback_pending(others):  # the loss says nothing while only some layers are restored
            self._forget_unseen()
            self.health = self._own_health().model_copy(update={"verdict": "none"})
            return
        self._follow_scope(others)
        self._judge_losses(now)
        self.health = self._own_health()
        witnesses = self._witnesses_of_collapse(self.health, others)
        if witnesses:
            self._show(NO_CHECKPOINT if self._lacks_checkpoint else COLLAPSED)
            self._request_rollback(max(one.record.good_tokens for one in witnesses))
        elif self._has_diverged():
            self._show(ALONE)
            if now >= self._retry_at:
                self._high_steps = 1
        elif self._high_microbatches >= self._stage_microbatches():
            self._show(STAGE_TRYING)
        elif not self._schedule.is_recovering:
            self._show("")
        else:
            self._show(TRYING)
        must_pause = bool(witnesses) or self._has_diverged()
        self._context.gate.hold_if(must_pause, Reason.DIVERGED, "because training has diverged")
        self._save(now)

    # -- this peer ----------------------------------------------------------------------------------------------------

    def _follow_scope(self, others: Mapping[str, Status]) -> None:
        """Start again if earlier losses are no longer comparable, and learn the best loss from other peers."""
        run = self._context.run
        changes = self._averager.changes()
        added = changes.added_text.digest if changes.added_text else ""
        parts = run.phase_at(self._schedule.phase_tokens()), changes.rollback_number, added, self._own_text
        scope = hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
        if scope != self._watch.record.scope:
            if self.health is not None:
                self._forget_unseen()
            self._watch = LossWatch(LossRecord(scope=scope, good_tokens=self._watch.record.good_tokens))
            self._end_recovery()
        known = [status.health.record for peer_id, status in others.items() if status.health and run.trusts(peer_id)]
        if bests := [record.best for record in known if record.scope == scope and record.best is not None]:
            self._watch.lower_best(statistics.median_high(bests))

    def _judge_losses(self, now: float) -> None:
        while self._unseen:
            self._watch.add(*self._unseen.popleft())
            if not self._watch.is_high:
                self._high_steps = 0
                self._normal_steps += 1
                continue
            self._normal_steps = 0
            self._high_steps += 1
            if self._high_steps == 1:
                self._schedule.begin_recovery(RECOVERY_RATE_FACTOR)
                self._discard_drift()
            elif self._has_diverged():
                self._discard_drift()
            if self._high_steps == TRIAL_STEPS + 1:
                self._retry_at = now + self._pause_s
                self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)
        if self._normal_steps >= RECOVERED_STEPS:
            self._end_recovery()

    def _has_diverged(self) -> bool:
        return self._high_steps > TRIAL_STEPS

    def _discard_drift(self) -> None:
        self._forget_unseen()
        for ledger in self._averager.ledgers().values():
            ledger.discard_drift()
            self._context.schedule_at_boundary(ledger.write_pending_updates)

    def _end_recovery(self) -> None:
        self._high_steps = 0
        self._pause_s = FIRST_PAUSE_S
        self._schedule.end_recovery()

    def _own_health(self) -> Health:
        return Health(record=self._watch.record, verdict=self._verdict(), rollback=self._applied_rollback())

    def _verdict(self) -> LossVerdict:
        if 0 not in self._averager.held() or not self._context.gate.may_serve():
            return "none"
        if self._has_diverged():
            return "diverged"
        return "high" if self._watch.is_high else "normal"

    def _applied_rollback(self) -> int:
        states = [] if self._averager.standby.is_dormant() else self._averager.states()
        numbers = [state.control.changes.rollback_number for state in states]
        return min(numbers, default=self._averager.changes().rollback_number)

    def _show(self, text: str) -> None:
        if text != self._shown:
            self._shown = text
            self._context.emit(Warning(text or "training has recovered", DIVERGED_TOPIC, is_over=not text))

    def _save(self, now: float) -> None:
        record = self._watch.record
        if record.best is not None and record != self._saved and (now >= self._save_at or self._watch.is_high):
            self._saved = record
            self._save_at = now + SAVE_S
            self._context.spawn(asyncio.to_thread(self._write))

    def _write(self) -> None:
        self._file.write_soon(self._saved.model_dump_json())

    # -- the run ------------------------------------------------------------------------------------------------------

    def _believed_statuses(self) -> dict[str, Status]:
        states = self._averager.states()
        return {
            peer_id: status
            for peer_id, status in self._context.directory.alive().items()
            if self._context.run.trusts(peer_id) or any(state.credit.get(peer_id) for state in states)
        }

    def _is_rollback_pending(self, others: Mapping[str, Status]) -> bool:
        """Whether this peer, or every holder of another fragment, has yet to apply the newest rollback."""
        number = self._averager.changes().rollback_number
        restored = set(self._averager.held())
        waiting: set[int] = set()
        for status in others.values():
            if status.health is not None and not status.is_dormant:
                fragments = restored if status.health.rollback >= number else waiting
                fragments.update(status.held())
        return self._applied_rollback() < number or not waiting <= restored

    def _witnesses_of_collapse(self, own: Health, others: Mapping[str, Status]) -> list[Health]:
        """The votes for a collapse if they decide it, and otherwise none."""
        votes = [own, *(status.health for status in others.values() if status.health and not status.leaving)]
        votes = [vote for vote in votes if vote.verdict != "none" and vote.rollback == own.rollback]
        high = [vote for vote in votes if vote.verdict != "normal"]
        if 2 * len(high) <= len(votes):
            return []
        if not self._context.run.is_private:
            high = [own]
        return high if any(vote.verdict == "diverged" for vote in high) else []

    def _request_rollback(self, good_tokens: int) -> None:
        access = self._context.run.access
        if access is None or access.owner is None:
            do = "export an earlier checkpoint, and start a new run from it with a lower learning rate"
            self.error = SwarmError("training has diverged, and the run has no owner to roll it back", why=CAUSE, do=do)
        elif access.owner == self._context.keypair.peer_id and (not self._rolling_back or self._rolling_back.done()):
            self._rolling_back = self._context.spawn(self._roll_back(good_tokens))

    async def _roll_back(self, good_tokens: int) -> None:
        context = self._context
        before = context.amendments.newest
        tips = await self._choice.choose(good_tokens)
        self._lacks_checkpoint = tips is None
        if context.amendments.newest is not before:  # the owner has typed a command meanwhile
            return
        if tips is None:
            if not any(status.held() for status in context.directory.alive().values()):
                self.error = SwarmError("training has diverged, and no good checkpoint is left", why=CAUSE, do=ADVICE)
            await asyncio.sleep(CHOOSE_AGAIN_S)
            return
        if before is None or before.rollback_digests != [tip.digest for tip in tips]:
            self._num_rollbacks = 0
        if self._num_rollbacks >= MAX_ROLLBACKS:
            what = "training has diverged, and two rollbacks with a lower learning rate have failed"
            self.error = SwarmError(what, why=CAUSE, do=ADVICE)
            return
        self._num_rollbacks += 1
        rate = RECOVERY_RATE_FACTOR * self._averager.changes().applied_to(context.run).train.learning_rate
        amendment = next_amendment(context.keypair, context.run, before, learning_rate=rate, rollback=tips)
        self._averager.amendment_exchange.take(amendment)
